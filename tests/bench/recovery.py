"""From SIGKILL of one rank to the next outer step of all replicas, with and without a hot spare; what survivors wait.

Beside it, what a job without replicas does: everything ends and starts again from its last checkpoint.
"""

from __future__ import annotations

import itertools
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from monarch_titan.control.events import OuterStep, Step
from tests.bench.common import DEBUG, Tables, spread
from tests.bench.faults import SURVIVORS, VICTIM, Fault, Measured, Row
from tests.support.runs.harness import TrainingRun, kill

ROUNDS = 3
SYNC_STEPS = 5
OVERRIDES = (f"fault_tolerance.sync_steps={SYNC_STEPS}",)
RESTARTED = ("checkpoint.enable=true", f"checkpoint.interval={SYNC_STEPS}", "checkpoint.keep_latest_k=2")
WINDOWS = 2
"""Outer steps between two kills."""


def outer_steps(run: TrainingRun, since: float, replica: int) -> list[OuterStep]:
    """Those that a replica contributed to after a moment."""
    steps = [event for event in run.events(OuterStep) if event.replica == replica and event.time > since]
    return [event for event in steps if event.committed and event.contributed]


def wait_for(run: TrainingRun, since: float, count: int, replica: int = VICTIM) -> None:
    """Until a replica has contributed to so many outer steps."""
    deadline = time.monotonic() + 180
    while len(outer_steps(run, since, replica)) < count:
        assert time.monotonic() < deadline, run.terminal()
        time.sleep(0.1)


def wait_for_middle(run: TrainingRun) -> None:
    """Until the victim is in the middle of a window."""
    middle = next(event.step for event in reversed(run.events(Step)) if event.replica == VICTIM) + SYNC_STEPS
    middle -= middle % SYNC_STEPS - SYNC_STEPS // 2
    run.wait_for_step(VICTIM, middle)


@dataclass(frozen=True, kw_only=True, slots=True)
class Survived:
    """What a kill cost."""

    row: Row
    sync: float
    """Seconds from the kill until the others committed their next outer step."""
    joined: float
    """Until the replica committed one with them, whether or not it had trained for it."""
    window: float
    """Seconds of an undisturbed one."""


def survive(spares: int) -> list[Survived]:
    """Kill a rank some times."""
    with tempfile.TemporaryDirectory() as name:
        with TrainingRun(Path(name), *OVERRIDES, f"monarch.spares={spares}", config=DEBUG) as run:
            wait_for(run, 0.0, WINDOWS)
            times = []
            for _ in range(ROUNDS):
                wait_for_middle(run)
                times.append(time.time())
                kill(run.started(VICTIM).pids[1])
                wait_for(run, times[-1], WINDOWS)
            _end(run)
        ends = [*times[1:], float("inf")]
        faults = [Fault(kind="SIGKILL", at=at, until=until) for at, until in zip(times, ends, strict=True)]
        window = _window(run)
        return [
            Survived(
                row=row,
                sync=_first_committed(run, fault.at, SURVIVORS[0]) - fault.at,
                joined=_first_committed(run, fault.at, VICTIM) - fault.at,
                window=window,
            )
            for fault, row in Measured(run.events(), faults).rows()
        ]


def _first_committed(run: TrainingRun, since: float, replica: int) -> float:
    own = (step for step in run.events(OuterStep) if step.replica == replica and step.committed)
    return next(step.time for step in own if step.time > since)


def _window(run: TrainingRun) -> float:
    commits = [event.time for event in run.events(OuterStep) if event.replica == SURVIVORS[0] and event.committed]
    return statistics.median(after - before for before, after in itertools.pairwise(commits))


def restart() -> list[tuple[float, float]]:
    """Kill everything some times and start again: seconds to the first step, and to the first outer step of all."""
    found, killed = [], 0.0
    with tempfile.TemporaryDirectory() as name:
        for _ in range(ROUNDS + 1):
            with TrainingRun(Path(name), *OVERRIDES, *RESTARTED, config=DEBUG) as run:
                wait_for(run, killed, WINDOWS)
                if killed:
                    first = next(event.time for event in run.events(Step) if event.time > killed)
                    found.append((first - killed, outer_steps(run, killed, VICTIM)[0].time - killed))
                wait_for_middle(run)
                killed = time.time()
    return found


def _end(run: TrainingRun) -> None:
    run.process.send_signal(signal.SIGINT)
    run.finish()


def main() -> int:
    tables = Tables(__spec__.name)
    columns = ["stall of survivors, s", "their next outer step, s", "of all replicas, after that, s"]
    columns += ["with what it trained, s", "window undisturbed, s"]
    tables.begin(f"SIGKILL, {ROUNDS} times", *columns)
    stalls: dict[str, Sequence[float]] = {}
    for name, spares in (("a rank, no spare", 0), ("a rank, one hot spare", 1)):
        kills = survive(spares)
        stalls[name] = [max(each.row.stalls) for each in kills]
        figures = [spread(stalls[name], 2), spread([each.sync for each in kills])]
        figures += [spread([each.joined - each.sync for each in kills], 2)]
        figures += [spread([each.row.back for each in kills if each.row.back is not None])]
        tables.row(name, *figures, round(kills[0].window, 1))
    firsts, outers = zip(*restart(), strict=True)
    tables.row("everything, restarted from its checkpoint", spread(firsts), spread(outers), 0, spread(outers), "")
    tables.begin("killed", "times as long that a restart stalls")
    for name, seconds in stalls.items():
        tables.row(name, round(statistics.median(firsts) / statistics.median(seconds)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
