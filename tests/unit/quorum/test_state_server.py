"""Healing in a quorum: TorchFT's calls of the state server, with real stores."""

import contextlib
import re
import threading
from datetime import timedelta

import pytest
import torch

from monarch_titan.options.sections import Monarch
from monarch_titan.quorum.state_server import StateServer
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.connection import PeerRefused
from monarch_titan.snapshots.memory_file import WriterMemory
from tests.support.stores import context_of, memory_bytes, until

SECONDS = timedelta(seconds=30)


@pytest.fixture
def new_server(new_store):
    with contextlib.ExitStack() as stack:

        def new(replica=0, store=None, transport="auto", **fields):
            store, monarch = store or new_store(shared=True), Monarch(state_transport=transport)
            monarch.recovery.copy_interval = 0
            context = context_of(replica, **fields)
            server = StateServer(SnapshotWriter(context, monarch), context.hostname, SECONDS)
            stack.callback(server.shutdown)
            server.store = store
            return server

        yield new


def give(server, state, quorum=0, healers=(1, 2)):
    server.quorum_id = quorum
    server.send_checkpoint(list(healers), 3, {"user": state, "torchft": {"step": 3}}, SECONDS)


def take(healer, server, quorum=0, limit=SECONDS):
    healer.quorum_id = quorum
    with healer.quorum():
        state = healer.recv_checkpoint(0, server.metadata(), 3, limit)
        assert state["torchft"] == {"step": 3}
        return {name: each.clone() if torch.is_tensor(each) else each for name, each in state["user"].items()}


@pytest.mark.parametrize(
    ("same_host", "option", "transport"), [(True, "auto", "memory"), (True, "tcp", "tcp"), (False, "auto", "tcp")]
)
def test_state_takes_the_shortest_way_and_leaves_no_memory_behind(new_server, same_host, option, transport):
    server, weight = new_server(), torch.randn(2**18)
    healer = new_server(1, server.store if same_host else None, option)
    give(server, {"weight": weight})
    assert torch.equal(take(healer, server)["weight"], weight) and healer.transport == transport
    assert memory_bytes(server.store) > 0, "another healer may follow"
    server.disallow_checkpoint()
    until(lambda: memory_bytes(server.store) == memory_bytes(healer.store) == 0)


def test_snapshot_is_freed_after_the_last_healer_and_before_the_exchange(new_server):
    server = new_server()
    give(server, {"weight": torch.ones(2**18)})
    for replica in (1, 2):
        assert take(new_server(replica, server.store), server)["weight"].all()
    until(lambda: memory_bytes(server.store) == 0)
    server.disallow_checkpoint()
    assert server.board._in_quorums == {}


def test_state_without_tensors_arrives_and_takes_no_proxy(new_server, monkeypatch):
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    give(server := new_server(), {"name": "ü"})
    assert take(new_server(1), server)["name"] == take(server, server)["name"] == "ü"


def test_peers_heal_from_the_name_that_a_host_has_for_them(new_server):
    assert re.fullmatch(r"10\.0\.0\.7 \d+ \w+", new_server(hostname="10.0.0.7").metadata())


def test_run_on_one_machine_listens_only_on_loopback(new_server):
    server = new_server()
    server.writer.slots.address()
    assert {each._listener.getsockname()[0] for each in (server._server, server.store._network)} == {"127.0.0.1"}


def test_peer_that_has_not_begun_to_serve_is_waited_for_even_if_it_has_served_this_outer_step(new_server):
    server, healer = new_server(), new_server(1)
    give(server, {"quorum": 1}, 1)
    server.disallow_checkpoint()
    threading.Timer(0.2, give, [server, {"quorum": 2}, 2]).start()
    assert take(healer, server, 2)["quorum"] == 2
    with pytest.raises(TimeoutError):
        take(healer, server, 3, timedelta(seconds=0.1))
    until(lambda: list(server.board._in_quorums) == [2])


def test_peer_that_has_trained_on_is_not_waited_for(new_server):
    give(server := new_server(), {})
    server.disallow_checkpoint()
    with pytest.raises(PeerRefused, match="continued training"):
        take(new_server(1), server, limit=timedelta(seconds=600))


@pytest.mark.parametrize("then", ["trains on", "dies"])
def test_slow_healer_gets_the_state_whatever_its_source_does(new_server, monkeypatch, then):
    server, healer, weight = new_server(), new_server(1), torch.randn(2**20)
    give(server, {"weight": weight})
    begun, goes_on, view = threading.Event(), threading.Event(), WriterMemory.view
    monkeypatch.setattr(WriterMemory, "view", lambda *each: (begun.set(), goes_on.wait(60), view(*each))[-1])
    taken = tasks.start(lambda: take(healer, server))
    assert begun.wait(60)
    if then == "dies":
        server.shutdown()
    else:
        for quorum in (1, 2):
            server.disallow_checkpoint()
            give(server, {"weight": torch.zeros(2**20)}, quorum)
    goes_on.set()
    assert torch.equal(taken.result(60)["weight"], weight)
    server.disallow_checkpoint()
    until(lambda: memory_bytes(server.store) == 0)


def test_replica_that_fails_does_not_wait_for_a_transfer_of_its_server(new_server, monkeypatch):
    give(server := new_server(), {"weight": torch.ones(2**20)})
    begun, may_end, view = threading.Event(), threading.Event(), WriterMemory.view
    monkeypatch.setattr(WriterMemory, "view", lambda *each: (begun.set(), may_end.wait(120), view(*each))[-1])
    taken = tasks.start(lambda: take(new_server(1), server))
    assert begun.wait(60)
    tasks.start(lambda: server.shutdown(wait=False)).result(60)
    may_end.set()
    taken.result(60)


def test_rank_of_another_run_gets_nothing(new_server):
    give(server := new_server(), {})
    with pytest.raises(ConnectionError):
        take(new_server(1, secret="of another run"), server)


def test_another_rank_on_a_reused_port_is_not_taken_for_the_peer(new_server):
    old, new = new_server(), new_server()
    assert old.status_of(new.address) is None
    with pytest.raises(PeerRefused, match="another rank has this address"):
        old.status_of(" ".join([*new.address.split()[:2], old.address.split()[2]]))
