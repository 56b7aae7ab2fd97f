"""What the views make of a run that restarts all its replicas, or whose replicas differ."""

from monarch_titan.control import events
from monarch_titan.monitor.chaos_verdict import ChaosObserver
from monarch_titan.monitor.replica_summary import ReplicaStatus
from monarch_titan.monitor.summary import RunSummary

STARTED = events.RunStarted(
    dump_folder="run", num_replicas=2, min_replicas=2, ranks_per_replica=1, steps=100, method="diloco", sync_steps=10,
    device="cpu", versions={},
)  # fmt: skip
RESTARTED = events.Restarted(source="checkpoint", step=10, outer_step=1, replicas=[0], stopped=[])


def life(replica, attempt, step):
    yield events.ReplicaStarted(replica=replica, attempt=attempt, pids={0: 1}, actor_pid=2)
    yield events.Step(replica=replica, step=step, loss=2.0, tokens=1, seconds=1.0)


def failure(replica):
    return events.ReplicaFailed(replica=replica, attempt=0, rank=0, step=34, cause="killed", log="", action="respawn")


def commit(outer_step, first, end):
    values = {"participants": 1, "committed": True, "contributed": True, "seconds": 0.1, "bytes": 1}
    return events.OuterStep(replica=0, outer_step=outer_step, step=0, first_batch=first, seen_batches=[end], **values)


def fold(view, *all_events):
    for event in (STARTED, *all_events):
        view(event)
    return view


def test_summary_returns_to_the_saved_step_and_knows_which_replicas_heal():
    before = [*life(0, 0, 34), *life(1, 0, 34), failure(0), failure(1)]
    summary = fold(RunSummary(), *before, RESTARTED, *life(0, 1, 11), *life(1, 1, 11))
    assert summary.step == 11 and [each.state for each in summary.replicas.values()] == [
        ReplicaStatus.TRAINING,
        ReplicaStatus.HEALING,
    ]
    assert (
        summary.notes[-1].text == "no replica has the current training state: restarting from the checkpoint of step 10"
    )


def test_summary_names_replicas_that_differ():
    differ = events.ReplicasDiffer(outer_step=3, rank=0, right=[0], wrong=[1], what="global parameters")
    text = fold(RunSummary(), differ).notes[-1].text
    assert text == "replicas differ in their global parameters after outer step 3: restarting replica 1"


def test_outer_steps_that_a_restart_has_undone_are_not_compared_with_their_repetition():
    undone, repeated = [commit(2, 10, 17), commit(3, 17, 27)], [commit(2, 10, 20), commit(3, 20, 30)]
    assert fold(ChaosObserver(), commit(1, 0, 10), *undone, RESTARTED, *repeated).verdict().healthy
