"""Client of a host's probe server (``host/probe_server.py``), and the measurement of a link to it.

Requests are signed with the server's key. Each server has its own, so an address that every host has, such as a
container bridge's, reaches no peer.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Generator
from typing import Any, NamedTuple

from monarch_titan.errors import message_of
from monarch_titan.runtime.tasks import run_in_thread, start
from monarch_titan.runtime.timeouts import LINK_ANSWER_SECONDS, LINK_SECONDS
from monarch_titan.snapshots.connection import MessageConnection

STREAMS = 4
"""Parallel TCP connections of a throughput measurement."""

WARMUP_SECONDS = 0.1
TRANSFER_SECONDS = 0.2
MIN_PINGS = 4
MAX_PINGS = 10
PING_SECONDS = 0.1
BLOCK_BYTES = 2**18

GREETING_BYTES = 2**16
"""Data that a link must carry to count as working. A link with mismatched MTUs carries only small packets."""


class MeasuredLink(NamedTuple):
    """The link from a peer to the measuring host."""

    error: str = ""
    local_address: str = ""
    """The measuring host's address on the route to the peer."""
    latency: float = 0.0
    """Shortest round trip, in seconds."""
    rate: float = 0.0
    """Throughput, in bits per second; 0 if it was not measured."""


class ProbeAddress(NamedTuple):
    """A host's probe server at one of its addresses."""

    address: str
    port: int
    key: str

    def at(self, address: str) -> ProbeAddress:
        """Return the same server at another address of its host."""
        return ProbeAddress(address, self.port, self.key)

    @contextlib.contextmanager
    def connect(self, request: str, timeout: float, **arguments: Any) -> Generator[tuple[socket.socket, Any]]:
        """Send a request, and yield the connection and the answer. Raises OSError."""
        with socket.create_connection((self.address, self.port), LINK_SECONDS) as stream:
            stream.settimeout(timeout)
            try:
                connection = MessageConnection(stream, self.key, serves=False)
                connection.send(verb=request, **arguments)
                answer = connection.receive()["answer"]
            except ConnectionError:
                raise ConnectionError("the request was rejected") from None
            yield stream, answer

    async def ask(self, request: str, timeout: float = LINK_SECONDS, **arguments: Any) -> Any:
        """Return the server's answer, or None if there is none."""

        def call() -> Any:
            with contextlib.suppress(OSError), self.connect(request, timeout, **arguments) as (_, answer):
                return answer
            return None

        return await run_in_thread(call)

    async def links(self, peers: list[ProbeAddress], *, timed: bool = False) -> list[MeasuredLink] | None:
        """Return the links from peers to this server's host, or None if the server does not answer."""
        answer = await self.ask("links", LINK_ANSWER_SECONDS, peers=peers, timed=timed)
        return None if answer is None else [MeasuredLink(*link) for link in answer]


def measure(peer: ProbeAddress, *, timed: bool) -> MeasuredLink:
    """Test the link from a peer to this host. With ``timed``, also measure its throughput."""
    try:
        with peer.connect("echo", LINK_SECONDS) as (connection, _):
            address = connection.getsockname()[0]
            trips = list[float]()
            while len(trips) < (MAX_PINGS if sum(trips) < PING_SECONDS else MIN_PINGS):
                trips.append(_round_trip(connection))
        streams = [start(lambda: _download(peer)) for _ in range(STREAMS if timed else 0)]
        return MeasuredLink(local_address=address, latency=min(trips), rate=sum(stream.result() for stream in streams))
    except OSError as error:
        return MeasuredLink(error=error.strerror or message_of(error))


def _round_trip(connection: socket.socket) -> float:
    began = time.perf_counter()
    connection.sendall(b".")
    if not connection.recv(1):
        raise ConnectionError("the connection was closed")
    return time.perf_counter() - began


def _download(peer: ProbeAddress) -> float:
    """Return the bits per second of one connection."""
    buffer = bytearray(BLOCK_BYTES)
    with peer.connect("stream", LINK_SECONDS) as (connection, _):
        _receive(connection, buffer, WARMUP_SECONDS)
        return _receive(connection, buffer, TRANSFER_SECONDS)


def _receive(connection: socket.socket, buffer: bytearray, seconds: float) -> float:
    """Receive for a fixed time, however slow the link is, and return the bits per second."""
    began = time.perf_counter()
    received = 0
    with contextlib.suppress(TimeoutError):
        while (left := began + seconds - time.perf_counter()) > 0:
            connection.settimeout(left)
            if not (count := connection.recv_into(buffer)):
                raise ConnectionError("the connection was closed")
            received += count
    return 8 * received / (time.perf_counter() - began)


def gigabits(rate: float) -> str:
    """Format a rate that is given in bits per second."""
    return f"{rate / 1e9:.3g} Gbit/s"
