"""The cost of a failure in a long window, and the cost of the copies in host memory that make it small.

``failures`` takes three windows. Three of four replicas are each killed once per window, at 10%, 50% or 90% of it.
Steps sleep. A run without copies stands for a lost host whose replacement is ready.
``speed`` trains one replica with and without copies, in turns.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from monarch_titan.control.events import OuterStep, ReplicaFailed, Step
from tests.bench.common import DEBUG, Tables, spread
from tests.support.runs import warm
from tests.support.runs.harness import TrainingRun, kill

MOMENTS = (0.1, 0.5, 0.9)
AUTOMATIC, OFF = "monarch.recovery.copy_interval=null", "monarch.recovery.copy_interval=0"
WARM_STEPS = 10


def failures(copies: str, window: int) -> dict[float, list[tuple[float, float]]]:
    """Return moment -> (seconds of training lost, seconds without training) of each failure."""
    options = (
        *(copies, "monarch.num_replicas=4", "monarch.recovery.heal_within_window=true", "metrics.log_freq=1"),
        *(f"fault_tolerance.sync_steps={window}", f"training.steps={3 * window}", "dataloader.batch_seconds=1"),
    )
    kills = []
    with tempfile.TemporaryDirectory() as folder, TrainingRun(Path(folder), *options) as run:
        for number in range(3):
            for index, moment in enumerate(MOMENTS):
                victim, step = 1 + (number + index) % 3, round((number + moment) * window)
                time.sleep(max(0, step - 3 - max((each.step for each in run.events(Step)), default=0)))
                run.wait_for_step(victim, step)
                time.sleep(0.2 + 0.3 * number)
                kills.append((moment, victim, number + 1, time.time()))
                kill(run.started(victim).pids[0])
        assert run.finish() == 0, run.terminal()
        assert len(run.events(ReplicaFailed)) == len(kills) and run.verdict().healthy, run.terminal()
        return {moment: [cost(run, *each[1:]) for each in kills if each[0] == moment] for moment in MOMENTS}


def cost(run: TrainingRun, victim: int, outer_step: int, killed: float) -> tuple[float, float]:
    """Return the seconds of training that did not reach the model, and the seconds until training continued."""
    steps = [each for each in run.events(Step) if each.replica == victim]
    commits = {each.outer_step: each for each in run.events(OuterStep) if each.replica == victim and each.committed}
    commit, began = commits[outer_step], commits[outer_step - 1].time if outer_step > 1 else 0
    step_seconds = statistics.median(each.seconds for each in steps)
    trained = sum(began < each.time <= commit.time for each in steps)
    kept = commit.seen_batches[victim] - commit.first_batch if commit.contributed else 0
    unfinished = killed - max(each.time for each in steps if each.time < killed)
    idle = min(each.time for each in steps if each.time > killed) - step_seconds - killed
    return (trained - kept) * step_seconds + unfinished, idle


def speed(*options: str, steps: int) -> float:
    """Return the tokens per second of one replica after its first steps."""
    alone = ("monarch.num_replicas=1", "monarch.min_replicas=1", "monarch.procs_per_host=1", "metrics.log_freq=1")
    options = (*options, *alone, "monarch.compare_replicas=end", f"training.steps={WARM_STEPS + steps}")
    with tempfile.TemporaryDirectory() as folder, TrainingRun(Path(folder), *options, config=DEBUG) as run:
        assert run.finish(3600) == 0, run.terminal()
        first, *rest = run.events(Step)[WARM_STEPS - 1 :]
    return sum(each.tokens for each in rest) / (rest[-1].time - first.time)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["failures", "speed"])
    parser.add_argument("--window", type=int, default=120, help="steps of 1 s in a window")
    parser.add_argument("--turns", type=int, default=5, help="pairs of runs for the speed")
    parser.add_argument("--steps", type=int, default=300, help="steps of each such run")
    parser.add_argument("options", nargs="*", help="further options of these runs")
    arguments, tables = parser.parse_args(), Tables(__spec__.name)
    warm.start()
    try:
        if arguments.only != "speed":
            tables.begin("host", "killed at", "training lost, s", "not training, s")
            with ThreadPoolExecutor() as threads:
                alive = threads.submit(failures, AUTOMATIC, arguments.window)
                time.sleep(0.1 * arguments.window)  # so that the two runs do not restart replicas at the same time
                gone = threads.submit(failures, OFF, arguments.window)
            for host, result in {"alive": alive, "gone": gone}.items():
                for moment, costs in result.result().items():
                    tables.row(host, f"{moment:.0%}", *map(spread, zip(*costs, strict=True)))
        if arguments.only != "failures":
            tables.begin("tokens/s without copies", "with copies", "ratio")
            pairs = [
                [speed(copies, *arguments.options, steps=arguments.steps) for copies in (OFF, AUTOMATIC)]
                for _ in range(arguments.turns)
            ]
            tables.row(*map(spread, zip(*pairs, strict=True)), spread([on / off for off, on in pairs], 3))
    finally:
        warm.stop()


if __name__ == "__main__":
    main()
