"""A run with sharded weights makes up for a killed replica's steps, and all its views say so."""

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from monarch_titan.control.events import OuterStep, ReplicaFinished, RunStarted
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun

pytestmark = pytest.mark.integration

STEPS = 16

OPTIONS = (
    *("monarch.num_replicas=2", "monarch.procs_per_host=2", "monarch.missed_steps=make_up", PEER_WAITS, NO_COPIES),
    *(f"training.steps={STEPS}", "fault_tolerance.sync_steps=8", "checkpoint.enable=true"),
    *("metrics.enable_tensorboard=true", "monarch.faults.schedule=['SIGKILL replica 1 rank 1 at step 10']"),
)


def test_killed_replica_costs_time_and_no_token(tmp_path):
    with TrainingRun(tmp_path, *OPTIONS) as run:
        assert run.finish() == 0, run.terminal()
    (started,) = run.events(RunStarted)
    last = run.events(OuterStep)[-1]
    assert {event.step for event in run.events(ReplicaFinished)} == {STEPS} and last.repeated_steps > 0
    assert 0 <= sum(last.seen_batches) / started.step_batches - 2 * STEPS < 2
    assert (run.folder / f"replica_1/checkpoint/step-{STEPS}/.metadata").exists()
    terminal = " ".join(run.terminal().split())
    assert "to make up for missed steps" in terminal and "fewer than the planned" not in terminal
    steps = [each.step for each in EventAccumulator(str(run.folder / "tb")).Reload().Scalars("loss/train")]
    assert steps == sorted(set(steps)) and steps[-1] == STEPS + last.repeated_steps
