"""What the views show of saved checkpoints, of the sources of returning replicas, and of limited transports."""

import io
import itertools
import pickle

import pytest
from rich.console import Console

from monarch_titan.control import events
from monarch_titan.monitor import prometheus
from monarch_titan.monitor.saved_checkpoints import MAX_CHECKPOINTS, SavedCheckpoints
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.terminal import TerminalView

STARTED = events.RunStarted(
    time=0, dump_folder="run", num_replicas=2, min_replicas=1, ranks_per_replica=1, steps=100, method="diloco",
    sync_steps=10, device="cpu", versions={},
)  # fmt: skip
FAILED = events.ReplicaFailed(time=4, replica=1, attempt=0, rank=0, step=24, cause="killed", log="", action="respawn")
UP = events.ReplicaStarted(time=5, replica=1, attempt=1, pids={0: 1}, actor_pid=2)
COPY = events.CopyRestored(time=10, replica=1, step=23, outer_step=2)
HEALING = events.Quorum(time=9, replica=1, quorum_id=2, participants=2, healing=True, seconds=1)
COMMIT = events.OuterStep(
    time=10, replica=1, outer_step=3, step=30, participants=2, committed=True, contributed=True, seconds=1, bytes=1
)
HOST_LOST = {"own copy": "its host was lost"}
BACK = "back 6.0 s after its failure"


def part(replica, step, members=2):
    cost = {"seconds": 2.0 + replica, "paused_seconds": 0.5 - replica / 4, "bytes": (1 + replica) * 2**30}
    return events.CheckpointSaved(time=step, replica=replica, step=step, outer_step=0, members=members, **cost)


def saved(*steps):
    return [part(replica, step) for step in steps for replica in (0, 1)]


def restarted(step, source="checkpoint"):
    return events.Restarted(time=90, source=source, step=step, outer_step=0, replicas=[0, 1], stopped=[])


def resumed(step):
    return events.Resumed(time=1, step=step, outer_step=0, replicas=[0, 1], ignored=[])


def used(source, step, **more):
    return events.SourceUsed(time=9, replica=1, source=source, step=step, **more)


def rejoined(source, step=25):
    return events.ReplicaRejoined(time=10, replica=1, outer_step=2, step=step, source=source, transport="tcp")


def fold(view, *all_events):
    for event in (STARTED, *all_events):
        view(event)
    return view


def printed(write):
    console = Console(file=io.StringIO(), width=100)
    write(console)
    return console.file.getvalue()


def checkpoint_lines(*all_events):
    text = printed(lambda console: fold(TerminalView(console), *all_events))
    return [line for line in text.splitlines() if "] checkpoint of" in line]


def notes(*all_events):
    return [note.text for note in fold(RunSummary(), *all_events).notes]


@pytest.mark.parametrize(
    ("all_events", "steps"),
    [
        ([part(0, 10), part(0, 10)], []),
        ([part(0, 10, members=3), part(1, 10)], []),
        ([part(0, 10), *saved(20), part(1, 10)], [20]),
        ([part(0, 10), part(0, 20), part(1, 10), part(1, 20)], [10, 20]),
        ([*saved(10), part(1, 10)], [10]),
        ([part(0, 20), restarted(10), part(1, 20)], []),
        ([part(0, 20), restarted(15, "copies"), part(1, 20)], []),
        ([*saved(10, 20, 30), restarted(10), *saved(20)], [10, 20, 30, 20]),
    ],
)
def test_only_complete_checkpoints_get_a_line(all_events, steps):
    assert [int(line.split()[6]) for line in checkpoint_lines(*all_events)] == steps


@pytest.mark.parametrize(
    ("all_events", "expected"),
    [
        ([part(0, 10)], []),
        ([*saved(10), part(0, 20)], [10, 90]),
        ([resumed(40)], [40, 99]),
        ([resumed(0)], []),
        ([*saved(10, 20), restarted(10)], [10, 90]),
        ([*saved(10), part(0, 20), restarted(20)], [20, 10]),
        ([*saved(10), restarted(15, "copies")], [10, 90]),
        ([*saved(10), restarted(0)], []),
        ([*saved(10), STARTED], []),
    ],
)
def test_prometheus_has_the_step_and_age_of_the_newest_checkpoint(all_events, expected, monkeypatch):
    monkeypatch.setattr(prometheus.time, "time", lambda: 100.0)
    families = {each.name: each for each in fold(prometheus.RunMetrics(), *all_events).families()}
    samples = [families[f"monarch_titan_checkpoint_{name}"].samples for name in ("step", "age_seconds")]
    assert [sample.value for each in samples for sample in each] == expected


def test_memory_is_bounded_and_the_whole_run_stays_covered():
    checkpoints = fold(SavedCheckpoints(), *saved(*range(10, 100_001, 10)))
    steps = [each.step for each in checkpoints.complete]
    assert len(steps) <= MAX_CHECKPOINTS and steps[-300:] == list(range(97_010, 100_001, 10))
    assert max(after - before for before, after in itertools.pairwise([0, *steps])) < 1100
    never_complete = fold(SavedCheckpoints(), *(part(0, step) for step in range(5000)))
    assert len(pickle.dumps(never_complete)) < 5000


@pytest.mark.parametrize(
    ("all_events", "text"),
    [
        (
            [used("own copy", 23, transport="memory"), COPY, rejoined(None, 23)],
            f"restored its in-memory checkpoint at step 23, {BACK}",
        ),
        (
            [used("own copy", 23), COPY, rejoined(None)],
            f"restored its in-memory checkpoint (of step 23) at step 25, {BACK}",
        ),
        (
            [used("peer's copy", 25, peer=0, transport="rdma", passed_over=HOST_LOST), rejoined(0)],
            f"healed from replica 0's in-memory checkpoint over rdma at step 25, {BACK}; "
            "skipped its in-memory checkpoint (its host was lost)",
        ),
        (
            [used("peer", 25, peer=0, transport="tcp", passed_over={"own copy": "a", "peer's copy": "b"}), rejoined(0)],
            f"healed from replica 0's snapshot over tcp at step 25, {BACK}; "
            "skipped its in-memory checkpoint (a), a peer's in-memory checkpoint (b)",
        ),
        (
            [HEALING, used("outer step", 30, passed_over={"peer": "too late"}), COMMIT],
            f"healed from its peers in an outer step at step 30, {BACK}; skipped a peer's snapshot (too late)",
        ),
        ([used("checkpoint", 20), COMMIT], f"loaded the checkpoint of step 20 and rejoined at step 30, {BACK}"),
        ([used("initial state", 0), COMMIT], f"loaded the initial state and rejoined at step 30, {BACK}"),
        ([used("own copy", 23), UP, rejoined(0)], f"healed from its peers at step 25, {BACK}"),
    ],
)
def test_a_return_is_told_once(all_events, text):
    assert notes(FAILED, UP, *all_events, COMMIT)[1:] == [f"replica 1 {text}"]


@pytest.mark.parametrize(
    ("status", "step", "state"),
    [
        ("interrupted", 86, "stopped"),
        ("failed", 86, "stopped"),
        ("succeeded", 86, "finished"),
        ("interrupted", 100, "finished"),
    ],
)
def test_a_replica_that_a_stop_has_ended_is_not_called_finished(status, step, state):
    end = events.ReplicaFinished(replica=0, step=step, outer_step=9), events.RunFinished(status=status, seconds=9)
    assert fold(RunSummary(), *end).replicas[0].state.value == state


def test_each_limit_of_the_transport_is_told_once_in_a_run():
    limits = [events.TransportLimited(replica=replica, reason=reason) for reason in "aba" for replica in (0, 1)]
    expected = ["replica 0 cannot use RDMA: a", "replica 0 cannot use RDMA: b"]
    assert notes(*limits) == notes(*limits, STARTED, *limits) == expected
