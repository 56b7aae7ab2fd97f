"""The group between replicas on torch's NCCL backend and NCCL's own library, while its peers fail."""

from __future__ import annotations

import contextlib
import itertools
import select
import socket
import time

import psutil
import pytest

from monarch_titan.gpu_check.nccl import new_store
from monarch_titan.rank.process_groups import member_name
from tests.simulators.cuda.rocm_faults import BEHAVIOURS
from tests.support.nccl import failures, in_one_process, side_streams
from tests.support.nccl.failures import LIMIT_SECONDS, Failure
from tests.support.nccl.peers import KINDS, LATER_SUM, OVERLAPPED, Peer, PeerResult, in_process

pytestmark = pytest.mark.integration

QUORUMS = itertools.count()


@pytest.fixture(scope="module")
def server():
    return new_store()


@pytest.fixture
def store(server):
    return lambda: f"{server.host}:{server.port}/{next(QUORUMS)}"


@pytest.fixture(params=["NCCL", *BEHAVIOURS])
def faults(request):
    """The library as it is, and with each fault of RCCL."""
    return [] if request.param == "NCCL" else [request.param]


@pytest.fixture
def start(faults):
    """Return a function that starts peers."""
    peers = []

    def start(count, **options):
        peers.extend(
            new := [Peer(member_name(len(peers) + index, 0), faults=faults, **options) for index in range(count)]
        )
        return new

    yield start
    for peer in peers:
        peer.kill()


def sum_in(peers, store, kind="float32"):
    for peer in peers:
        peer.join(store, [each.name for each in peers], kind, sums=2)
    outcomes = [peer.expect(PeerResult) for peer in peers]
    assert [(outcome.error, len(outcome.sums)) for outcome in outcomes] == [("", 2)] * len(peers)
    failures.check(outcomes)


@pytest.mark.ci(case="NCCL")
def test_all_kinds_of_sums_in_quorums_of_any_size(start, store):
    """All peers are on GPU 1. By itself, torch 2.16 would choose a GPU by the rank among the replicas."""
    peers = start(3, gpu=1)
    for size, kind in itertools.product((3, 1, 2), KINDS):
        sum_in(peers[:size], store(), kind)


@pytest.mark.parametrize(
    ("kind", "victims", "frozen", "report"),
    [
        ("float32", [1], False, None),
        ("float8 with feedback", [1], True, 0.5),
        *((kind, [0, 2], True, 0.0) for kind in OVERLAPPED),
    ],
    ids=["only NCCL notices", "only the controller notices", *(f"two at once, {kind}" for kind in OVERLAPPED)],
)
@pytest.mark.ci(case="controller notices")
def test_survivors_give_up_a_sum_and_take_the_next(start, store, kind, victims, frozen, report):
    delays = [0.05] * len(victims)
    failure = Failure(size=4, kind=kind, victims=victims, frozen=frozen, moment=LATER_SUM, delays=delays, report=report)
    survivors, _, _ = failures.play(failure, start(4), store())
    sum_in(survivors, store(), kind)


def idle_ports(peer):
    """Return the ports on which it listens without a connection, which would reserve the port after its end."""
    sockets = psutil.Process(peer.process.pid).net_connections()
    connected = {each.laddr.port for each in sockets if each.status != psutil.CONN_LISTEN}
    return {each.laddr.port for each in sockets} - connected


def test_survivors_leave_the_ports_of_a_dead_peer_alone(start, store):
    """Its successor may get the same ports, and NCCL 2.29 hangs after a connection that is meant for another."""
    sum_in(peers := start(2), store())
    ours, victim = sorted(peers, key=lambda peer: len(idle_ports(peer)))
    ports, listeners = idle_ports(victim) - idle_ports(ours), []
    victim.kill()
    with contextlib.ExitStack() as stack:
        for port in ports:
            with contextlib.suppress(OSError):  # reserved by an earlier connection
                listeners.append(stack.enter_context(socket.create_server(("127.0.0.1", port))))
        sum_in([ours], store())
        assert listeners and select.select(listeners, [], [], 3)[0] == []


@pytest.mark.ci
def test_peer_that_joins_no_sum_is_given_up_when_it_is_reported(start, store):
    """The first all-to-all waits on the host, because NCCL opens its connections only then."""
    (ours, idle), address = start(2), store()
    ours.join(address, [ours.name, idle.name], "float8", sums=1)
    idle.join(address, [ours.name, idle.name], "float8", sums=0)
    idle.expect(PeerResult)
    time.sleep(1)
    ours.report(idle.name)
    reported, outcome = time.monotonic(), ours.expect(PeerResult)
    assert outcome.error == "a replica of the quorum failed" and outcome.ended < reported + LIMIT_SECONDS
    sum_in([ours], store(), "float8")


@pytest.mark.parametrize("reported", [True, False])
@pytest.mark.ci(case="True")
def test_without_revoke_a_peer_that_opens_no_connections_is_abandoned(store, reported):
    """The call that waits for it outlasts the quorum, and must end before its communicator is freed."""
    timeout = 12 if reported else 4  # the report must come first
    with contextlib.ExitStack() as stack:
        ours = Peer(member_name(0, 0), timeout=timeout, faults=["no revoke"])
        idle = Peer(member_name(1, 0))
        address = store()
        for peer in (ours, idle):
            stack.callback(peer.kill)
            sum_in([peer], store())
        for peer in (ours, idle):
            peer.join(address, [ours.name, idle.name], "float8", sums=0)
        connected = idle.expect(PeerResult).ended
        if reported:
            time.sleep(0.5)
            ours.report(idle.name)
        outcome = ours.expect(PeerResult)
        assert outcome.error and outcome.ended - connected < timeout + LIMIT_SECONDS
        assert (outcome.error == "a replica of the quorum failed") == reported
        while time.monotonic() < connected + timeout + 6:  # until torch's timeout has ended that call
            sum_in([ours], store(), "float8")


@pytest.mark.parametrize("kind", ["float32", "float8"])
def test_sum_that_a_peer_has_aborted_does_not_commit_although_all_bytes_have_come(start, store, kind):
    """Over NVLink, the bytes of an aborted kernel come too, and are stale."""
    (ours, other), address = start(2), store()
    for peer in (ours, other):
        peer.join(address, [ours.name, other.name], kind, sums=1, aborts=peer is other)
    assert [peer.expect(PeerResult).sums for peer in (ours, other)] == [[], []]
    sum_in([ours, other], store(), kind)


def test_sum_with_a_silent_peer_ends_after_the_timeout(start, store):
    (ours, idle), address = start(2, timeout=5), store()
    ours.join(address, [ours.name, idle.name], "float32", sums=1)
    idle.join(address, [ours.name, idle.name], "float32", sums=0)
    connected, outcome = idle.expect(PeerResult).ended, ours.expect(PeerResult)
    assert outcome.error == "no result within fault_tolerance.process_group_timeout_ms (5000)"
    assert 4 < outcome.ended - connected < 5 + LIMIT_SECONDS
    sum_in([ours, idle], store())


@pytest.mark.parametrize("has_store", [True, False], ids=["peer", "store"])
def test_connecting_ends_when_a_member_that_never_came_is_reported(start, store, has_store):
    """The quorum's store is in one of its replicas."""
    (ours,), absent = start(1), member_name(9, 0)
    sum_in([ours], store())
    ours.join(store() if has_store else "127.0.0.1:1/quorum", [ours.name, absent], "float32", sums=1)
    time.sleep(0.5)
    ours.report(absent)
    reported, outcome = time.monotonic(), ours.expect(PeerResult)
    assert outcome.error == "a replica of the quorum failed" and outcome.ended < reported + LIMIT_SECONDS
    sum_in([ours, *start(1)], store())


@pytest.mark.ci
def test_connecting_ends_after_the_timeout(start, store):
    (ours,) = start(1, timeout=3)
    ours.join(store(), [ours.name, member_name(9, 0)], "float32", sums=1)
    assert ours.expect(PeerResult, seconds=30).error
    sum_in([ours], store())


@pytest.mark.parametrize("case", in_one_process.CASES, ids=lambda case: case.__name__)
def test_in_one_process(case):
    assert in_process(case) == 0


@pytest.mark.ci
@pytest.mark.parametrize("case", side_streams.CASES, ids=lambda case: case.__name__)
def test_side_streams(case):
    assert in_process(case, seconds=60) == 0
