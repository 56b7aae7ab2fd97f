"""The controller's work for a rank's report does not depend on the size of the run."""

import gc
import itertools
import sys
import tracemalloc

import pytest

from monarch_titan.control.events import ReplicasDiffer
from monarch_titan.control.trainer_reports import OuterStepCommitted, QuorumFormed, QuorumRequested, WindowTimed
from monarch_titan.controller.replica_record import ReplicaRecord
from tests.support.controller import fail, state, train


def outer_step(replicas, ranks, first_lineage="same"):
    """Return the messages of all ranks. Replica 0 commits ``first_lineage``."""
    places = list(itertools.product(range(ranks), range(replicas)))
    senders = [{"replica": replica, "attempt": 0, "rank": rank} for rank, replica in places]
    messages = [WindowTimed(**each, outer_step=0, training_seconds=1.0) for each in senders]
    messages += [QuorumRequested(**each) for each in senders]
    messages += [QuorumFormed(**each, has_state=True) for each in senders]
    for each in senders:
        lineage = "same" if each["replica"] else first_lineage
        position = {"shard": each["replica"], "batches": 20, "data": None}
        messages.append(OuterStepCommitted(**each, **position, outer_step=1, lineage=lineage))
    return messages + [state(replica, 1, rank=rank) for rank, replica in places]


def lines_per_rank(replicas, ranks, first_lineage):
    """Count the lines of Python that an outer step runs in the controller."""
    lines = 0

    def trace(_frame, event, _argument):
        nonlocal lines
        if event == "line":
            lines += 1
        return trace

    async def scenario(run):
        messages = outer_step(replicas, ranks, first_lineage)
        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            for message in messages:
                run.controller.receive(message)
        finally:
            sys.settrace(previous)

    run = train(scenario, num_replicas=replicas, ranks=ranks)
    assert [each.wrong for each in run.events(ReplicasDiffer)] == ([] if first_lineage == "same" else [[0]])
    return lines / (replicas * ranks)


@pytest.mark.parametrize("first_lineage", ["same", "other"])
@pytest.mark.parametrize(("replicas", "ranks"), [(64, 8), (8, 64)])
def test_lines_per_rank_do_not_grow_with_the_run(replicas, ranks, first_lineage):
    assert lines_per_rank(replicas, ranks, first_lineage) < 1.1 * lines_per_rank(8, 8, first_lineage)


def test_commit_does_not_copy_the_earlier_reports():
    """A copy of a set is a single line, but shows in the memory."""

    async def scenario(run):
        *earlier, last = (each for each in outer_step(32, 32) if isinstance(each, OuterStepCommitted))
        for report in earlier:
            run.controller.receive(report)
        tracemalloc.start()
        run.controller.receive(last)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak < 8 * len(earlier)

    train(scenario, num_replicas=32, ranks=32)


def test_times_of_ranks_are_dropped_when_their_replica_has_arrived():
    def kept():
        return sum(type(each) is WindowTimed for each in gc.get_objects())

    async def scenario(run):
        before = kept()
        for rank in run.all_ranks:
            run[0].report(WindowTimed, rank, outer_step=0, training_seconds=1.0)
        assert kept() <= before + 1

    train(scenario, ranks=16)


def test_peers_note_each_commit_once_also_if_it_repeats_an_outer_step(monkeypatch):
    noted = []
    monkeypatch.setattr(ReplicaRecord, "note_peer_commit", lambda record: noted.append(record.replica_id))

    async def scenario(run):
        run[0].commit(1)
        run[1].commit(1)
        assert noted.count(3) == 1
        run[0].commit(2)
        await fail(run, 0)
        run[1].commit(2)
        assert noted.count(3) == 3
        run[2].commit(2, lineage="other")
        assert noted.count(3) == 4

    train(scenario, num_replicas=4, ranks=2)
