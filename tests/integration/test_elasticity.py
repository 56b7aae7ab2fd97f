"""Elasticity with real processes: a hot spare takes a dead replica's place, and a run is scaled up and down."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from monarch_titan.control.events import (
    OuterStep,
    ReplicaFailed,
    ReplicaLeft,
    ReplicaRejoined,
    ReplicaStarted,
    ReplicaState,
    SpareReady,
    SpareStarted,
    Step,
)
from tests.support.runs.harness import TrainingRun, kill
from tests.support.runs.scaling import scale

pytestmark = pytest.mark.integration

ELASTIC = (
    "monarch.num_replicas=2",
    "monarch.max_replicas=3",
    "monarch.spares=1",
    "training.steps=10000",
    *("metrics.enable_tensorboard=true", "monarch.tracker.replicas=true"),
    *("profiler.enable_profiling=true", "profiler.profile_freq=10"),
    "dataloader.batch_seconds=0.1",  # a command takes a second to be heard
)


def test_spare_takes_a_place_and_replicas_join_and_leave(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, *ELASTIC) as run:
        run.wait_for(SpareReady)
        assert "total parameters" in (run.folder / "spare_0" / "rank_0.log").read_text(), "it waits with its model"
        spare = run.events(SpareStarted)[-1]
        run.wait_for_step(1, 3)
        kill(*run.started(1).pids.values())
        again = run.wait_for(ReplicaStarted, lambda event: (event.replica, event.attempt) == (1, 1))
        assert (again.spare, again.pids, again.actor_pid) == (0, spare.pids, spare.actor_pid)
        back = run.wait_for(OuterStep, lambda event: event.replica == 1 and event.time > again.time and event.committed)
        assert back.participants == 2 and (not back.contributed or run.events(ReplicaRejoined))

        assert scale(run, 4).startswith("2: monarch-titan: error: the number of replicas must be at most 3")
        assert scale(run, 3) == "0: monarch-titan: from 2 to 3 replicas"
        joined = run.wait_for(OuterStep, lambda event: event.replica == 2 and event.contributed and event.committed)
        assert joined.participants == 3
        assert scale(run, 2) == "0: monarch-titan: from 3 to 2 replicas"
        left = run.wait_for(ReplicaLeft)
        assert left.replica == 2
        run.wait_for(OuterStep, lambda event: event.committed and event.participants == 2 and event.time > left.time)

        run.wait_until(lambda: any(p.stat().st_mtime > again.time for p in run.folder.glob("replica_1/prof*/**/rank*")))
        subprocess.run([sys.executable, "-m", "monarch_titan", "stop", run.folder], check=True, timeout=120)
        assert run.finish() == 128 + signal.SIGTERM, run.terminal()
        assert run.left_over() == []
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    assert scale(run, 2).startswith("2: monarch-titan: error: the run in")
    _assert_sound(run)
    assert run.events(OuterStep)[-1].step in run.saved_steps(0) & run.saved_steps(1)
    last = max(event.step for event in run.events(Step) if event.replica == 1)
    curves = EventAccumulator(str(max(run.folder.glob("replica_1/tb/*")))).Reload()
    assert curves.Scalars("loss_metrics/global_avg_loss")[-1].step == last
    assert any(run.folder.glob("tb/**/events.*")), "the tracker of the whole run"


def _assert_sound(run: TrainingRun) -> None:
    """No batch was lost or read twice, replicas were equal after every outer step, and the last are at the end."""
    verdict = run.verdict()
    assert verdict.healthy, verdict
    run.assert_healed_like_peers()
    last = max(event.outer_step for event in run.events(ReplicaState))
    assert {event.replica for event in run.events(ReplicaState) if event.outer_step == last} == {0, 1}
    # What replica 2 has read is in the parameters, although it is gone.
    seen = [event.seen_batches for event in run.events(OuterStep) if event.outer_step == last]
    assert seen[0] == seen[1] and seen[0][2] > 0
