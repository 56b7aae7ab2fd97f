"""Replicas continue from their copies in host memory. Fixed intervals keep these tests independent of timing."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.control.events import (
    CopyRestored,
    OuterStep,
    ReplicaRejoined,
)
from tests.support.runs.harness import PEER_WAITS, TrainingRun

pytestmark = pytest.mark.integration


def test_killed_replica_keeps_the_steps_of_its_window(tmp_path: Path) -> None:
    """The peer cannot commit alone, so the copy stays valid however long the restart takes."""
    options = ("monarch.num_replicas=2", PEER_WAITS, "monarch.recovery.copy_interval=4")
    with TrainingRun(tmp_path, *options, "dataloader.shard=1", "dataloader.faults=['SIGKILL at batch 18']") as run:
        assert run.finish() == 0, run.terminal()
    assert [(event.step, event.outer_step) for event in run.events(CopyRestored)] == [(17, 1)]
    assert [event.source for event in run.events(ReplicaRejoined)] == [None]
    (window,) = (each for each in run.events(OuterStep) if each.committed and (each.replica, each.outer_step) == (1, 2))
    assert window.first_batch == 10 and window.weight >= 0.7
    assert window.seen_batches[1] == 10 + round(10 * window.weight)
    first, second = run.samples(1)
    assert first[17] == second[0] and not set(first[:17]) & set(second)
    assert run.verdict().healthy
