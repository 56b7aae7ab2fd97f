"""A rank without a controller: when its agent waits for it, and when it gives up its peers."""

from types import SimpleNamespace

import pytest

from monarch_titan.rank import context, progress
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.runtime.timeouts import ORPHAN_PEER_SECONDS


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(context, "time", clock)
    monkeypatch.setattr(progress, "time", clock)
    return clock


@pytest.fixture
def rank(clock):
    """A rank whose steps take 20 s, and its exchanges 5 s."""
    place = {"lighthouse": "", "lighthouse_attempt": 0, "hostname": "host", "dump_folder": "replica_0"}
    rank = ReplicaContext(replica=0, attempt=0, rank=0, report=print, has_work=True, exchange_seconds=5.0, **place)
    for _ in range(2):
        with rank.progress.step():
            clock.now += 20
    return rank


def test_peers_get_time_from_the_request_on_and_their_collectives_are_then_aborted(rank, clock):
    aborted = []
    rank.members.watch(lambda: aborted.append(rank.members.lost))
    with rank.progress.waiting():
        clock.now += 10 * rank.progress.stall_limit
        assert rank.end_as_orphan() and rank.end_requested and rank.save_now
        clock.now += ORPHAN_PEER_SECONDS + 2 * (20 + 5)
        assert rank.end_as_orphan() and not aborted
        clock.now += 1
        assert rank.end_as_orphan() and aborted == [True]


def test_rank_without_work_is_not_waited_for_and_stays_in_its_quorum(rank, clock):
    rank.has_work = False
    with rank.progress.waiting():
        for _ in range(2):
            assert not rank.end_as_orphan()
            clock.now += 1000
    assert not rank.members.abandoned


def test_stalled_rank_is_not_waited_for(rank, clock):
    assert rank.end_as_orphan()
    clock.now += rank.progress.stall_limit + 1
    assert not rank.end_as_orphan() and not rank.members.abandoned
