"""Healing over TCP and over Monarch's RDMA, also when the source dies or freezes in the middle of the transfer."""

from __future__ import annotations

import pytest

from monarch_titan.control.events import ReplicaFailed, ReplicaRejoined, SourceUsed, TransportLimited
from tests.support.in_trainers.mishaps import mishap
from tests.support.runs.harness import NO_COPIES, TrainingRun

LONG_WINDOW = "fault_tolerance.sync_steps=100", "training.steps=101", "monarch.num_replicas=2"


def healing(folder, transport, signal_name, *options):
    trouble = mishap("hit_source", signal_name=signal_name, step=4)
    return TrainingRun(folder, *LONG_WINDOW, f"monarch.state_transport={transport}", *options, *trouble)


@pytest.mark.parametrize("options", [(), (NO_COPIES,)], ids=["from a copy", "on request"])
def test_rdma_without_a_nic_takes_the_fallback_and_says_so_once(tmp_path, options):
    with healing(tmp_path, "rdma", "SIGCONT", *options) as run:
        run.assert_ended_well(survivors=(0,))
    (used,), (back,) = run.events(SourceUsed), run.events(ReplicaRejoined)
    assert (used.source, used.transport) == ("peer" if options else "peer's copy", "rdma")
    assert (back.source, back.transport) == (0, "rdma")
    live = [line for line in run.terminal().splitlines() if line.startswith("[")]  # the final report repeats warnings
    assert len(run.events(TransportLimited)) == 3 and sum("slower fallback over TCP" in line for line in live) == 1


@pytest.mark.parametrize(("transport", "signal_name"), [("rdma", "SIGKILL"), ("tcp", "SIGSTOP")])
def test_transfer_is_completed_from_the_store_when_its_source_dies_or_freezes(tmp_path, transport, signal_name):
    with healing(
        tmp_path, transport, signal_name, "monarch.num_replicas=3", "monarch.recovery.copy_interval=50"
    ) as run:
        run.assert_ended_well(survivors=(0,))
    assert (tmp_path / "hit").exists()
    assert [each.replica for each in run.events(ReplicaFailed)] == [1, 2][: 1 + (signal_name == "SIGKILL")]
    used = next(each for each in run.events(SourceUsed) if each.replica == 1)
    assert (used.source, used.peer, used.transport) == ("peer's copy", 2, "tcp")
    log = (run.folder / "replica_1/rank_0.log").read_text()
    assert ("the transfer over RDMA failed" in log) == (transport == "rdma")
    assert ("starts again over TCP" in run.terminal()) == (transport == "rdma")
