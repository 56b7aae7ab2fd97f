"""A state on its way to a peer that heals: it arrives as it was, or not at all."""

import contextlib
import gc
import re
import socket
import threading
import time
import weakref
from datetime import timedelta

import pytest
import torch

from monarch_titan import upstream
from monarch_titan.training import state_transport
from monarch_titan.training.state_transport import StateServer

SECONDS = timedelta(seconds=5)


@pytest.fixture
def server():
    server = StateServer("localhost", SECONDS)
    yield server
    server.shutdown()


class Line:
    """Carries what a server says to whoever connects, and lets ``change`` see and alter it a piece at a time."""

    def __init__(self, server, change):
        self.server, self.change = server, change
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        host, port = self.server.metadata().split(":")
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            there = socket.create_connection((host, int(port)))
            threading.Thread(target=self._carry, args=(client, there, lambda piece: piece), daemon=True).start()
            threading.Thread(target=self._carry, args=(there, client, self.change), daemon=True).start()

    def _carry(self, source, target, change):
        try:
            while piece := source.recv(2**16):
                target.sendall(change(piece))
        except OSError:
            pass
        finally:
            for end in (source, target):
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.listener.close()


def take(server, address=None, step=3, limit=SECONDS):
    return server.recv_checkpoint(0, address or server.metadata(), step, limit)


@pytest.mark.parametrize("stretch", [7, 64, 2**24])
def test_a_state_arrives_as_it_was(server, monkeypatch, stretch):
    monkeypatch.setattr(state_transport, "CHUNK_BYTES", stretch)
    shared = torch.arange(5)
    state = {
        "weight": torch.randn(6, 5).to(torch.bfloat16),
        "turned": torch.randn(4, 3).t(),
        "step": torch.tensor(17.0),
        "nothing": torch.empty(0, 3),
        "mask": torch.tensor([True, False, True]),
        "eight": torch.randn(9).to(torch.float8_e4m3fn),
        "parameter": torch.nn.Parameter(torch.ones(2)),
        "sparse": torch.eye(3).to_sparse(),
        "groups": [{"lr": 0.1, "betas": (0.9, 0.95), "name": "ü"}, None],
        "twice": [shared, shared],
    }
    server.send_checkpoint([1], 3, state, SECONDS)
    taken = take(server)
    assert list(taken) == list(state) and taken["groups"] == state["groups"]
    assert taken["twice"][0] is taken["twice"][1]
    for name in ("weight", "turned", "step", "nothing", "mask", "eight", "parameter", "sparse"):
        mine, theirs = taken[name], state[name]
        assert (type(mine), mine.dtype, mine.shape, mine.layout) == (
            type(theirs),
            theirs.dtype,
            theirs.shape,
            theirs.layout,
        )
        assert torch.equal(mine.to_dense().float(), theirs.to_dense().float()), name


def test_a_state_without_tensors_arrives(server):
    server.send_checkpoint([1], 0, {"step": 3}, SECONDS)
    assert take(server, step=0) == {"step": 3}


def test_peers_heal_from_the_name_that_a_host_has_for_them():
    server = StateServer("10.0.0.7", SECONDS)
    try:
        assert re.fullmatch(r"10\.0\.0\.7:\d+", server.metadata())
    finally:
        server.shutdown()


def test_a_run_on_one_machine_gives_its_state_to_nobody_else():
    server = StateServer(upstream.LOOPBACK, SECONDS)
    try:
        assert server._server.socket.getsockname()[0] == "127.0.0.1"
    finally:
        server.shutdown()


def test_states_take_no_proxy(server, monkeypatch):
    """On most clusters there is one, which refuses what is meant for the run's own hosts."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")  # where nobody listens
    monkeypatch.delenv("no_proxy", raising=False)
    server.send_checkpoint([1], 3, {"step": 3}, SECONDS)
    assert take(server) == {"step": 3}


@pytest.fixture
def healer():
    healer = StateServer("localhost", SECONDS)
    yield healer
    healer.shutdown()


def test_a_peer_that_has_not_begun_to_serve_is_waited_for_even_if_it_has_served_this_outer_step(server, healer):
    def serve(quorum):
        server.quorum_id = quorum
        server.send_checkpoint([1], 3, {"quorum": quorum}, SECONDS)

    serve(1)
    server.disallow_checkpoint()
    threading.Timer(0.2, serve, [2]).start()
    healer.quorum_id = 2
    assert healer.recv_checkpoint(0, server.metadata(), 3, SECONDS) == {"quorum": 2}
    healer.quorum_id = 3
    with pytest.raises(TimeoutError, match="did not serve its state of quorum 3"):
        healer.recv_checkpoint(0, server.metadata(), 3, timedelta(seconds=0.1))


def test_a_peer_that_has_trained_on_is_not_waited_for(server):
    server.send_checkpoint([1], 3, {"step": 3}, SECONDS)
    server.disallow_checkpoint()
    with pytest.raises(ConnectionError, match="continued training after quorum 0"):
        take(server, limit=timedelta(seconds=600))


def test_a_state_that_comes_slowly_but_steadily_is_taken_however_long_it_lasts(server):
    """The limit is for a peer that says nothing, not for the size of a model."""
    limit = 0.3

    def slow(piece):
        time.sleep(limit / 2)
        return piece

    weight = torch.randn(2**17)
    server.send_checkpoint([1], 3, {"weight": weight}, SECONDS)
    with Line(server, slow) as line:
        begin = time.monotonic()
        assert torch.equal(take(server, line.address, limit=timedelta(seconds=limit))["weight"], weight)
        assert time.monotonic() - begin > 5 * limit


def damage(times):
    """Change a bit in each of the first stretches that a line carries."""
    left = [times]

    def change(piece):
        if left[0] and len(piece) > 2**14:
            left[0] -= 1
            return piece[:-1] + bytes([piece[-1] ^ 4])
        return piece

    return change


def test_what_is_damaged_on_its_way_is_sent_again(server):
    weight = torch.randn(2**14)
    server.send_checkpoint([1], 3, {"weight": weight}, SECONDS)
    with Line(server, damage(1)) as line:
        assert torch.equal(take(server, line.address)["weight"], weight)
    with Line(server, damage(10**6)) as line, pytest.raises(OSError, match="corrupted in transit 3 times"):
        take(server, line.address)


def test_a_peer_that_dies_meanwhile_is_known_at_once(server):
    seen = [0]

    def die(piece):
        seen[0] += len(piece)
        if seen[0] > 2**20:
            raise OSError
        return piece

    server.send_checkpoint([1], 3, {"weight": torch.randn(2**20)}, SECONDS)
    begin = time.monotonic()
    with Line(server, die) as line, pytest.raises(OSError):
        take(server, line.address, limit=timedelta(seconds=60))
    assert time.monotonic() - begin < 10


def test_nobody_waits_for_a_peer_that_heals_slowly_and_nothing_is_kept_after_it(server):
    begun, goes_on = threading.Event(), threading.Event()

    def wait(piece):
        if len(piece) > 2**14:
            begun.set()
            goes_on.wait(10)
        return piece

    weight = torch.randn(2**20)
    server.send_checkpoint([1], 3, {"weight": weight}, SECONDS)
    kept = weakref.ref(server._served)
    with Line(server, wait) as line:
        taken = []
        reader = threading.Thread(target=lambda: taken.append(take(server, line.address)))
        reader.start()
        assert begun.wait(10)
        server.disallow_checkpoint()
        server.send_checkpoint([1], 4, {"weight": torch.zeros(1)}, SECONDS)
        goes_on.set()
        reader.join(10)
    assert torch.equal(taken[0]["weight"], weight)
    deadline = time.monotonic() + 10
    while kept() is not None and time.monotonic() < deadline:
        gc.collect()
        time.sleep(0.01)
    assert kept() is None, "it would take memory until the end of the run"


def test_a_replica_that_fails_does_not_wait_for_its_server(server):
    begin = time.monotonic()
    server.shutdown(wait=False)
    assert time.monotonic() - begin < 0.1


def test_a_stranger_who_asks_for_something_else_is_told_so(server):
    host, port = server.metadata().split(":")
    with socket.create_connection((host, int(port))) as stranger:
        stranger.sendall(b"GET /robots.txt HTTP/1.0\r\n\r\n")
        assert b"404" in stranger.recv(100)
