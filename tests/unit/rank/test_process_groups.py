"""Word of peers that are gone, and groups whose collectives end with it: real gloo, and a peer that never comes.

The tests of NCCL are in ``tests/gpu/nccl``.
"""

import gc
import threading
import time
import weakref
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
import torchft
from torch.distributed import AllreduceOptions, ReduceOp
from torchft.manager import extract_trailing_digits

from monarch_titan.options.sections import FaultTolerance
from monarch_titan.rank import process_groups
from monarch_titan.rank.process_groups import AbortableGloo, MemberLost, QuorumPeers, member_name

A, B, C = (member_name(replica, 0) for replica in range(3))

# A peer that is lost must be noticed long before this.
TIMEOUT = 30


# QuorumPeers


@pytest.mark.parametrize(("replica", "attempt"), [(0, 0), (3, 12), (12, 3)])
def test_torchft_reads_the_replica_out_of_a_members_name(replica, attempt):
    assert extract_trailing_digits(member_name(replica, attempt)) == replica


def test_one_that_is_gone_is_lost_to_the_quorums_it_is_in():
    members = QuorumPeers()
    members.enter([A, B])
    members.gone(C)
    assert not members.lost
    members.gone(B)
    assert members.lost
    members.enter([A, member_name(1, 1)])
    assert not members.lost, "its successor lives"
    members.enter([A, B])
    assert members.lost, "a quorum that formed with the dead one"


def test_end_of_an_attempt_implies_that_of_all_before_it():
    """A replica that was launched after two quick failures hears only of the second."""
    members = QuorumPeers()
    quorum = [A, member_name(1, 2), member_name(1, 4)]
    members.enter(quorum)
    told = threading.Event()
    members.watch(told.set)
    members.gone(member_name(1, 3))
    members.gone(member_name(1, 0))  # a late report
    assert members.lost and told.is_set() and members.count_intact([quorum]) == 0
    members.enter([A, member_name(1, 4)])
    assert not members.lost


def test_watchers_are_told_once_and_of_their_own_quorum_only():
    members, told = QuorumPeers(), []
    members.enter([A, B])
    members.watch(lambda: told.append("first"))
    members.enter([A, C])
    members.watch(lambda: told.append("second"))
    members.gone(B)
    assert told == []
    members.gone(C)
    assert told == ["second"]
    members.watch(lambda: told.append("late"))
    assert told == ["second", "late"]


def test_region_is_of_replicas_with_neighbouring_numbers():
    members = QuorumPeers()
    members.enter([member_name(replica, attempt) for replica, attempt in ((0, 0), (10, 0), (2, 1), (11, 1), (1, 4))])
    assert members.regions(4) == [[0, 2, 4], [1, 3]]


def test_connecting_ends_after_the_timeout_although_the_library_ignores_it(monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(process_groups.upstream, "connect_group", lambda *_: released.wait(TIMEOUT))
    with pytest.raises(RuntimeError, match=r"no connection within fault_tolerance.process_group_timeout_ms \(50\)"):
        AbortableGloo(timedelta(milliseconds=50), QuorumPeers()).configure("store")
    released.set()


# Gloo


@pytest.fixture
def store():
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


class Rank:
    """A rank of a group of two, in this process."""

    def __init__(self, store, rank, members=None):
        self.store, self.rank = store, rank
        self.members = members or QuorumPeers()
        self.members.enter([A, B])
        self.group = AbortableGloo(timedelta(seconds=TIMEOUT), self.members)

    def configure(self, quorum_id=1, world_size=2):
        address = f"127.0.0.1:{self.store.port}/{quorum_id}"
        self.group.configure(address, "us", self.rank, world_size, quorum_id)

    def allreduce(self, tensor):
        options = AllreduceOptions()
        options.reduceOp = ReduceOp.SUM
        return self.group.allreduce([tensor], options)


@pytest.fixture
def pair(store):
    """Two ranks that are connected."""
    ranks = [Rank(store, 0), Rank(store, 1)]
    threads = [threading.Thread(target=rank.configure) for rank in ranks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT)
    return ranks


def gone_in(seconds, rank, member=B):
    threading.Timer(seconds, rank.members.gone, [member]).start()


def test_collectives_are_those_of_gloo(pair):
    tensors = [torch.full((3,), 1.0), torch.full((3,), 2.0)]
    works = [rank.allreduce(tensor) for rank, tensor in zip(pair, tensors, strict=True)]
    assert all(work.wait() for work in works)
    assert [tensor.tolist() for tensor in tensors] == [[3.0] * 3] * 2


def test_many_collectives_in_one_quorum_leave_nothing_behind(pair):
    for _ in range(200):
        for work in [rank.allreduce(torch.ones(1)) for rank in pair]:
            work.wait()
    assert len(pair[0].group._running) <= 1


def test_collective_ends_when_a_peer_lets_go_of_the_group(pair):
    ours, peer = pair
    begin = time.monotonic()
    work = ours.allreduce(torch.ones(8))
    peer.group.abort()
    with pytest.raises(RuntimeError):
        work.wait()
    assert time.monotonic() - begin < TIMEOUT / 3


def test_collective_ends_when_a_peer_is_gone_that_never_came(pair):
    ours, peer = pair
    begin = time.monotonic()
    work = ours.allreduce(torch.ones(8))
    gone_in(0.2, ours)
    with pytest.raises(MemberLost, match="a replica of the quorum failed"):
        work.wait()
    assert time.monotonic() - begin < TIMEOUT / 3
    with pytest.raises(MemberLost):
        ours.allreduce(torch.ones(1))
    # The next quorum does not wait for what still runs, and forgets it once it is over.
    begin = time.monotonic()
    ours.members.enter([A])
    ours.configure(quorum_id=2, world_size=1)
    assert time.monotonic() - begin < TIMEOUT / 3
    assert len(ours.group._abandoned) == 1
    alone = torch.ones(1)
    assert ours.allreduce(alone).wait() and alone.item() == 1.0
    peer.allreduce(torch.ones(8)).wait()
    work._parts[0].wait()
    ours.configure(quorum_id=3, world_size=1)
    assert ours.group._abandoned == []


def test_word_of_another_replica_ends_nothing(pair):
    ours, peer = pair
    work = ours.allreduce(total := torch.ones(1))
    ours.members.gone(C)
    assert not ours.members.lost
    peer.allreduce(torch.ones(1)).wait()
    assert work.wait()
    assert total.item() == 2.0


def test_connecting_ends_when_a_peer_is_gone_that_never_came(store):
    ours = Rank(store, 0)
    gone_in(0.2, ours)
    begin = time.monotonic()
    with pytest.raises(MemberLost):
        ours.configure()
    assert time.monotonic() - begin < TIMEOUT / 3


def test_connecting_fails_with_what_went_wrong(store):
    ours = Rank(store, 0)
    with pytest.raises(RuntimeError, match="rank"):
        ours.configure(world_size=-1)


@pytest.mark.slow
def test_torchfts_gloo_cannot_be_aborted(store):
    """Contract: when this fails, AbortableGloo can be as short as AbortableNCCL."""
    group = torchft.ProcessGroupGloo(timedelta(seconds=3))
    peer = torchft.ProcessGroupGloo(timedelta(seconds=3))
    address = f"127.0.0.1:{store.port}/1"
    connects = threading.Thread(target=peer.configure, args=(address, "peer", 1, 2, 1))
    connects.start()
    group.configure(address, "us", 0, 2, 1)
    connects.join(TIMEOUT)
    options = AllreduceOptions()
    work = group.allreduce([torch.ones(1)], options)
    aborts = threading.Thread(target=group.abort, daemon=True)
    aborts.start()
    time.sleep(0.5)
    assert not work.is_completed(), "gloo's collectives end with an abort now: AbortableGloo is not needed."
    with pytest.raises(RuntimeError):
        work.wait()
    aborts.join(TIMEOUT)


def test_exchange_that_failed_holds_no_memory():
    """Its buffers are as large as a fragment, and replicas fail often in a long run."""
    held = []

    def exchange(wire):
        buffer = torch.ones(10)
        held.append(weakref.ref(buffer))
        raise ValueError("no wire")

    work = process_groups._Exchange(exchange, None)
    with pytest.raises(ValueError, match="no wire"):
        work.wait()
    del work
    gc.collect()
    assert held[0]() is None


# Which one


@pytest.mark.parametrize(
    ("torch_version", "option", "accelerator", "offloaded", "chosen"),
    [
        ("2.14.1", "auto", None, False, "gloo"),
        ("2.14.1", "auto", "cuda", False, "nccl"),
        ("2.14.1", "auto", "cuda", True, "gloo"),
        ("2.14.1", "auto", "xpu", False, "gloo"),
        ("2.14.1", "gloo", "cuda", False, "gloo"),
        ("2.14.1", "nccl", None, False, "nccl"),
        ("2.15.0", "auto", "cuda", False, "nccl"),
        ("2.15.1+rocm7.2", "nccl", "cuda", False, "nccl"),
        ("2.16.0+cu132", "auto", "cuda", False, "nccl"),
    ],
)
def test_process_group(monkeypatch, torch_version, option, accelerator, offloaded, chosen):
    monkeypatch.setattr(torch, "__version__", torch_version)
    monkeypatch.setattr(process_groups.upstream, "accelerator", lambda: accelerator)
    # torch for CPUs has no NCCL to make one with.
    monkeypatch.setattr(process_groups, "AbortableGloo", lambda timeout, *_: ("gloo", timeout.total_seconds()))
    monkeypatch.setattr(process_groups, "AbortableNCCL", lambda timeout, *_: ("nccl", timeout.total_seconds()))
    config = FaultTolerance(process_group=option, process_group_timeout_ms=1500)
    assert process_groups.process_group(config, QuorumPeers(), offloaded=offloaded) == (chosen, 1.5)
    config.replicas_per_region = 2
    if option == "auto":
        assert process_groups.process_group(config, QuorumPeers())[0] == "gloo"
