"""A check that a replica repeats its steps exactly after a restart from its copy."""

from __future__ import annotations

from monarch_titan.control.events import (
    CopyRestored,
    ReplicaFailed,
    ReplicaState,
    Step,
)
from tests.support.runs.harness import TrainingRun

REPLAYED = (
    *("monarch.num_replicas=1", "metrics.log_freq=1", "training.steps=16", "monarch.recovery.copy_interval=8"),
    *("fault_tolerance.sync_steps=4", "fault_tolerance.num_fragments=2"),
    *("float8_comm.between_replicas=true", "float8_comm.min_numel=1"),
    *("dataloader.shard=0", "dataloader.faults=['raise at batch 15']"),
)
"""Copies of steps 1 and 9, and a failure in step 16. Steps 10 to 15, with their outer steps, are trained twice."""


def assert_replayed_bit_for_bit(run: TrainingRun) -> None:
    """Check a run with the options REPLAYED."""
    assert run.finish() == 0, run.terminal()
    assert len(run.events(ReplicaFailed)) == 1
    assert [event.step for event in run.events(CopyRestored)] == [9]
    losses = [(event.step, event.loss) for event in run.events(Step)]
    assert len(losses) == 22 and len(set(losses)) == 16
    states = run.events(ReplicaState)
    hashes = {(each.global_parameters, each.outer_optimizer, each.optimizer) for each in states}
    assert len(hashes) == len({(each.rank, each.outer_step) for each in states})
    assert "replica 0 restored its in-memory checkpoint at step 9" in run.terminal()
    assert run.left_over() == []
