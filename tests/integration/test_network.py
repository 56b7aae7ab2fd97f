"""A replica that is cut off from the network for a while, and everything else still runs."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from monarch_titan.control.events import OuterStep, ReplicaFailed
from monarch_titan.monitor.chaos_verdict import ChaosObserver
from tests.support.clusters.network import PREFIX, SWITCH, network
from tests.support.runs.harness import TrainingRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

VICTIM = 1
CUT_SECONDS = 4
OUTER_STEPS = 30


def test_replica_that_was_cut_off_is_one_of_them_again(tmp_path: Path) -> None:
    """Once for longer than its window lasts, and once in the middle of an outer all-reduce."""
    options = (
        "torchtitan.config=llama3_networked",
        f"prefix={PREFIX}",
        f"training.steps={5 * OUTER_STEPS}",
        "fault_tolerance.sync_steps=5",
        # So that it is back long before the end, and before others read on in its shard.
        "dataloader.batch_seconds=0.1",
        "monarch.lighthouse.heartbeat_timeout_ms=3000",
        f"dataloader.shard={VICTIM}",
        "dataloader.faults=['cut at batch 6', 'cut at allreduce 2']",
        f"dataloader.cut_seconds={CUT_SECONDS}",
    )
    with network(3), TrainingRun(tmp_path, *options, namespace=SWITCH) as run:
        run.wait_for(OuterStep, lambda event: event.committed and event.participants == 2)
        (tmp_path / "mended").touch()
        assert run.finish() == 0, run.terminal()
        assert run.left_over() == []
    assert not run.events(ReplicaFailed)
    steps = [event for event in run.events(OuterStep) if event.committed]
    soak = ChaosObserver()
    for step in steps:
        soak(step)
    assert soak.verdict().healthy
    survivor = [step for step in steps if step.replica == 0]
    assert [step.outer_step for step in survivor] == list(range(1, OUTER_STEPS + 1))
    away = [step.outer_step for step in survivor if step.participants == 2]
    assert away and away[0] == 2, "nobody waits for it"
    slow = [step for step in survivor if step.seconds > CUT_SECONDS - 1]
    assert [step.participants for step in slow] == [3], "what it was in the middle of goes on"
    assert survivor[-1].participants == 3
