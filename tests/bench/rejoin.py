"""Returning within a window: the delay of the peer that serves its state, and the loss with a kill in every window.

Steps mostly sleep, so a restart takes a small part of a window, as it does with a large model.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

from monarch_titan.control.events import OuterStep, ReplicaFailed, ReplicaRejoined, Step, Validation
from tests.bench.common import DEBUG, Tables, spread
from tests.support import ROOT
from tests.support.runs.harness import TrainingRun, kill
from tests.support.runs.warm import another

ROUNDS = 5
REPLICAS, WINDOW, WINDOWS = 3, 40, 6
AT_ONCE, NO_COPIES = "monarch.recovery.heal_within_window=true", "monarch.recovery.copy_interval=0"
KILLS = "monarch.faults.schedule=" + str(
    [
        f"SIGKILL replica {window % REPLICAS} rank 0 at step {WINDOW * window + step}"
        for window, step in zip(range(WINDOWS), (12, 4, 20, 8, 24, 16), strict=True)
    ]
)
VARIANTS = {
    "no kills": (NO_COPIES,),
    "own copy": (KILLS, AT_ONCE, "monarch.recovery.copy_interval=1"),
    "healed within the window": (KILLS, AT_ONCE, NO_COPIES),
    "healed at the outer step": (KILLS, "monarch.recovery.heal_within_window=false", NO_COPIES),
}


def heal_once(run: TrainingRun) -> tuple[float, float]:
    """Kill replica 1. Return the seconds until it trains, and those that replica 0's steps took longer meanwhile."""

    def steps(begin: float, end: float = float("inf")) -> list[float]:
        return [event.seconds for event in run.events(Step) if event.replica == 0 and begin < event.time < end]

    quiet = time.time()
    time.sleep(6)
    killed = time.time()
    kill(run.started(1).pids[0])
    back = run.wait_for(ReplicaRejoined, lambda event: event.time > killed)
    run.wait_for(Step, lambda event: event.replica == 0 and event.time > back.time)
    usual = statistics.median(steps(quiet, killed))
    return back.time - killed, sum(seconds - usual for seconds in steps(killed))


def measure_delay(tables: Tables) -> None:
    options = (
        *("monarch.num_replicas=2", "monarch.procs_per_host=1", AT_ONCE, NO_COPIES),
        *("fault_tolerance.sync_steps=20", "dataloader.batch_seconds=1"),
    )
    with tempfile.TemporaryDirectory() as name, TrainingRun(Path(name), *options, config=DEBUG) as run:
        rounds = []
        for outer_step in range(1, ROUNDS + 1):
            run.wait_for(OuterStep, lambda event, at=outer_step: event.outer_step == at)
            rounds.append(heal_once(run))
    tables.begin("seconds from SIGKILL until it trains", "seconds added to the peer's steps")
    tables.row(*(spread(values, 2) for values in zip(*rounds, strict=True)))


def train(variant: str, seed: int) -> tuple[float, float, int]:
    """Return the final validation loss, the percentage of all steps that reached the model, and the failures."""
    steps = WINDOW * WINDOWS
    options = (
        *(f"training.steps={steps}", f"fault_tolerance.sync_steps={WINDOW}", "training.local_batch_size=4"),
        *(f"monarch.num_replicas={REPLICAS}", f"debug.seed={seed}", "checkpoint.enable=false"),
        *("validator.enable=true", f"validator.freq={steps}", "validator.steps=64"),
        "validator.dataloader.dataset=local_text",
        f"validator.dataloader.dataset_path={ROOT / 'monarch_titan'}",
        "dataloader.batch_seconds=0.3",
    )
    with tempfile.TemporaryDirectory() as name, TrainingRun(Path(name), *options, *VARIANTS[variant]) as run:
        assert run.finish() == 0 and run.verdict().healthy, run.terminal()
        loss = statistics.fmean(event.loss for event in run.events(Validation) if event.step == steps)
        batches = sum(run.events(OuterStep)[-1].seen_batches)
        return loss, 100 * batches / (REPLICAS * steps), len(run.events(ReplicaFailed))


def measure_loss(tables: Tables, seeds: int) -> None:
    tables.begin("", "validation loss", "to no kills, same seed", "steps in the model, %", "kills")
    baseline: tuple[float, ...] = ()
    for variant in VARIANTS:
        losses, shares, kills = zip(*(train(variant, seed) for seed in range(seeds)), strict=True)
        baseline = baseline or losses
        ratios = [loss / base for loss, base in zip(losses, baseline, strict=True)]
        tables.row(variant, spread(losses, 3), spread(ratios, 3), spread(shares), sum(kills))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["delay", "loss"])
    parser.add_argument("--seeds", type=int, default=3)
    options, tables = parser.parse_args(), Tables(__spec__.name)
    if options.only != "loss":
        measure_delay(tables)
    if options.only != "delay":
        with another({}):
            measure_loss(tables, options.seeds)
    return 0


if __name__ == "__main__":
    sys.exit(main())
