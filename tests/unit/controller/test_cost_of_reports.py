"""The controller's work for a rank's report does not depend on the size of the run."""

import gc
import itertools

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
