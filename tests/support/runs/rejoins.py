"""Killing a replica, and waiting until it has healed within its peers' window."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from monarch_titan.control.events import OuterStep, ReplicaFailed, ReplicaRejoined
from tests.support.runs.harness import NO_COPIES, TrainingRun, kill


def kill_and_await_return(run: TrainingRun, replica: int) -> ReplicaRejoined:
    kill(run.started(replica).pids[1])
    return run.wait_for(ReplicaRejoined, lambda event: event.replica == replica)


def rejoin_and_stop(folder: Path, **arguments: Any) -> None:
    """Heal within a window that only a stop ends, with FP8 and a sync delay. ``arguments`` go to TrainingRun."""
    options = (
        *("monarch.num_replicas=2", "monarch.procs_per_host=2", NO_COPIES),
        *("training.steps=10000", "fault_tolerance.sync_steps=5000", "fault_tolerance.fragment_sync_delay=2"),
        *("float8_comm.between_replicas=true", "float8_comm.all_gather=true", "float8_comm.min_numel=0"),
        *("fault_tolerance.fragment_update_alpha=0.5", "dataloader.batch_seconds=0.3"),
    )
    with TrainingRun(folder, *options, **arguments) as run:
        run.wait_for_step(0, 2)
        run.wait_for_step(1, 2)
        run.wait_for_step(1, kill_and_await_return(run, 1).step + 2)
        run.process.terminate()
        run.finish(180)
        assert run.left_over() == []
    weights = {event.replica: event.weight for event in run.events(OuterStep) if event.committed}
    assert 0 < weights[1] < weights[0] == 1
    assert len(run.events(ReplicaFailed)) == 1
    run.assert_healed_like_peers()
