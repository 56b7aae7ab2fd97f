"""Half an hour with a failure a minute and windows longer than that: what is committed, and what each failure costs.

Four replicas train a small model, whose batches take as long to come as a large model computes. So the pace without
failures is known. Whether anything was lost, read twice or leaked is looked at, too.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil

from monarch_titan.control.events import FaultInjected, OuterStep, ReplicaFailed, ReplicaRejoined, ReplicaStarted, Step
from monarch_titan.monitor.chaos_verdict import Soak, Verdict
from tests.bench.common import Tables
from tests.support.runs.harness import TrainingRun

REPLICAS = 4
OVERRIDES = (
    "training.steps=100000000",
    f"monarch.num_replicas={REPLICAS}",
    "monarch.procs_per_host=1",
    "monarch.recovery.heal_within_window=true",
    "monarch.recovery.copy_interval=null",
    "checkpoint.enable=false",
    "monarch.faults.kinds=[SIGKILL, SIGSEGV, SIGTERM, replica]",
)
SETTLED_MINUTES = 2.0
"""After which the files of the controller are counted for the first time."""


class Soaked:
    """A run of some minutes, from its first outer step on."""

    def __init__(self, minutes: float, *overrides: str) -> None:
        self.files: list[int] = []
        """Open in the controller, sampled."""
        with (
            tempfile.TemporaryDirectory() as name,
            TrainingRun(Path(name), *OVERRIDES, *overrides) as run,
        ):
            begin = run.wait_for(OuterStep).time
            controller = psutil.Process(run.process.pid)
            while time.time() < begin + 60 * minutes and run.process.poll() is None:
                time.sleep(10)
                if time.time() > begin + 60 * min(SETTLED_MINUTES, minutes / 2):
                    self.files.append(controller.num_fds())
            assert run.process.poll() is None, run.terminal()
            run.process.send_signal(signal.SIGINT)
            run.finish()
            self.left_over = run.left_over()
            events = run.events()
        soak = Soak()
        for event in events:
            soak(event)
        self.verdict: Verdict = soak.verdict()
        self.faults = sum(isinstance(event, FaultInjected) for event in events)
        self.from_spares = sum(isinstance(event, ReplicaStarted) and event.spare is not None for event in events)
        self.returns = [event for event in events if isinstance(event, ReplicaRejoined)]
        self._step_seconds = statistics.median(event.seconds for event in events if isinstance(event, Step))
        self._failures = [event for event in events if isinstance(event, ReplicaFailed)]
        self._steps = [event for event in events if isinstance(event, OuterStep) and event.committed]

    def shares(self) -> tuple[float, float]:
        """Return the committed batches as a share of all replicas' steps, and of the steps that fit into the time."""
        first, last = self._steps[0], self._steps[-1]
        batches = (sum(last.seen_batches) - sum(first.seen_batches)) / REPLICAS
        return batches / (last.step - first.step), batches * self._step_seconds / (last.time - first.time)

    def lost_windows(self) -> tuple[int, int]:
        """Count the whole windows lost by replicas that failed since the outer step before, and by others."""
        committed = {step.outer_step: step.time for step in self._steps}
        first, last = min(committed), max(committed)
        contributed = {(step.outer_step, step.replica) for step in self._steps if step.contributed}
        own = others = 0
        for outer_step in range(first + 1, last + 1):
            for replica in range(REPLICAS):
                if (outer_step, replica) in contributed:
                    continue
                since, until = committed[outer_step - 1], committed[outer_step]
                failed = any(each.replica == replica and since < each.time <= until for each in self._failures)
                own, others = own + failed, others + (not failed)
        return own, others


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--mtbf", type=float, default=60, help="seconds")
    parser.add_argument("--window", type=float, default=70, help="seconds")
    parser.add_argument("--sync-steps", type=int, default=20, help="steps of a window")
    parser.add_argument("--spares", type=int, default=0)
    options = parser.parse_args()
    tables = Tables(__spec__.name)
    soaked = Soaked(
        options.minutes,
        f"dataloader.batch_seconds={options.window / options.sync_steps}",
        f"fault_tolerance.sync_steps={options.sync_steps}",
        f"monarch.faults.mtbf_seconds={options.mtbf}",
        f"monarch.spares={options.spares}",
    )
    verdict, (own, others) = soaked.verdict, soaked.lost_windows()
    tables.begin(f"{options.minutes:g} minutes, windows of {options.window:g} s, {options.spares} spares", "")
    of_steps, of_time = soaked.shares()
    found = {
        "failures": verdict.failures,
        "signals": soaked.faults,
        "taken over by a spare": soaked.from_spares,
        "outer steps": verdict.outer_steps,
        "restored from a copy": sum(event.source is None for event in soaked.returns),
        "healed within a window": sum(event.source is not None for event in soaked.returns),
        "steps that reached the model, %": round(100 * of_steps, 1),
        "undisturbed work that reached the model, %": round(100 * of_time, 1),
        "windows lost by replicas that failed": own,
        "windows lost by others": others,
        "batches lost": verdict.lost,
        "batches read twice": verdict.repeated,
        "outer steps with different states": verdict.differences,
        "files open in the controller": f"{soaked.files[0]} -> {soaked.files[-1]}, at most {max(soaked.files)}",
        "processes left": len(soaked.left_over),
    }
    for what, value in found.items():
        tables.row(what, value)
    return 0 if verdict.healthy and not others and not soaked.left_over else 1


if __name__ == "__main__":
    sys.exit(main())
