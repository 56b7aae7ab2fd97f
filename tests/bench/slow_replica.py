"""Tokens/s of four replicas, one at half speed, as a share of what they would train apart.

The replicas are real processes, but their steps sleep, so that they do not compete for the cores.
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path

from monarch_titan.control.events import Event, OuterStep, Step
from monarch_titan.monitor.chaos_verdict import Soak
from tests.bench.common import Tables, events, monarch
from tests.support.runs.harness import SMALL

REPLICAS, WINDOW, STEP_SECONDS, WINDOWS = 4, 20, 0.4, 12
SETTLED = 3
"""Windows before the measurement: one to start, one in which the replica turns slow, one with a grace."""


def measure(folder, factor, windows):
    options = (f"monarch.num_replicas={REPLICAS}", f"fault_tolerance.sync_steps={WINDOW}", "metrics.log_freq=1")
    data = (f"dataloader.batch_seconds={STEP_SECONDS}", f"dataloader.record={folder}", "dataloader.shard=3")
    slow = ("dataloader.faults=['halve at batch 20']", f"monarch.recovery.max_window_factor={factor}")
    monarch(SMALL, run := folder / "run", (*options, *data, *slow, f"training.steps={WINDOW * windows}"), timeout=900)
    commits = [step for step in events(run, OuterStep) if step.replica == 0 and step.committed]
    first, last = commits[SETTLED - 1], commits[-1]
    together = (sum(last.seen_batches) - sum(first.seen_batches)) / (last.time - first.time)
    apart = 0.0
    for replica in range(REPLICAS):
        own = [step for step in events(run, OuterStep) if step.replica == replica and step.outer_step > SETTLED]
        apart += statistics.mean(step.weight * WINDOW / step.training_seconds for step in own)
    soak = Soak()
    for event in events(run, Event):
        soak(event)
    assert soak.verdict().healthy, soak.verdict()
    assert len(events(run, Step)) == sum(last.seen_batches), "each trained batch is counted once"
    return together / apart, statistics.mean(step.weight for step in own)


def main() -> None:
    tables = Tables(__spec__.name)
    tables.begin("max_window_factor", "% of the tokens/s apart", "weight of the slow replica")
    for factor, windows in ((1.25, WINDOWS), (0, SETTLED + 2)):
        with tempfile.TemporaryDirectory() as folder:
            share, weight = measure(Path(folder), factor, windows)
        tables.row(factor, round(100 * share, 1), round(weight, 2))


if __name__ == "__main__":
    main()
