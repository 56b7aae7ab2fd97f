"""Transfer of a snapshot's blocks through Monarch's ``RDMABuffer``.

Only actors can own such buffers, so a living rank offers the blocks that its host's store keeps. The reader asks it for
one piece at a time over a signed connection, gets handles and a checksum, and pulls. Each end registers only the pieces
in flight with the NIC. A read cannot be cancelled: if it fails, its target may still be written at any later time.
"""

from __future__ import annotations

import contextlib
import contextvars
import pickle
import select
import time
import warnings
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from typing import Any, TypeVar

import xxhash

from monarch_titan.errors import one_line
from monarch_titan.runtime import tasks
from monarch_titan.runtime.timeouts import RDMA_PIECE_SECONDS, RDMA_PROBE_SECONDS
from monarch_titan.snapshots.connection import MessageConnection, PeerRefused
from monarch_titan.snapshots.memory_file import SharedMapping, WriterMemory
from monarch_titan.snapshots.transfer import ByteMove, Piece, in_parallel, pieces

T = TypeVar("T")

LANES = 4
"""Number of pieces in flight."""
PIECE_BYTES = 2**26
"""Size of one piece. ``ulimit -l`` must cover ``LANES * PIECE_BYTES``."""
POLL_SECONDS = 0.05

NO_NIC = "Monarch finds no RDMA NIC that it supports, so snapshots use its slower fallback over TCP"

_abandoned: list[memoryview] = []
"""The targets of failed reads. They stay mapped, or a late write could hit memory that gets their address."""


class RdmaTransport:
    """One rank's use of RDMA. It probes in the background, because the first buffer needs the controller.

    Args:
        mode: ``monarch.state_transport``, ``auto`` or ``rdma``.
        actor: the context variables of the rank's actor. Without them, Monarch would start a second client.
        limited: receives the reason if snapshots cannot use a NIC as expected.
    """

    def __init__(self, mode: str, actor: contextvars.Context, limited: Callable[[str], None]) -> None:
        self._mode = mode
        self._actor = actor
        self._limited = limited
        self._probe = tasks.start(self._passes_probe, "rdma probe")
        self._failed: set[str] = set()
        """Addresses of the ranks from which a transfer has failed."""

    def works(self, address: str = "") -> bool:
        """Return whether RDMA is worth a try, with the rank at an address."""
        return address not in self._failed and self._probe.result()

    def _passes_probe(self) -> bool:
        from monarch import rdma

        if not (has_nic := rdma.is_ibverbs_available()) and self._mode == "auto":
            return False
        warnings.filterwarnings("ignore", "No ibverbs RDMA hardware")  # the event says it once

        def read_own_buffer() -> None:
            source = memoryview(bytearray(b"probe"))
            target = memoryview(bytearray(5))
            buffer = rdma.RDMABuffer(source)
            buffer.read_into(target).get()
            buffer.drop().get()
            if source != target:
                raise ValueError("it gave wrong bytes")

        try:
            self._call(read_own_buffer, RDMA_PROBE_SECONDS)
        except OSError as error:
            self._limited(f"the probe of RDMA failed, so snapshots use TCP: {error}")
            return False
        if not has_nic:
            self._limited(NO_NIC)
        return True

    def _call(self, call: Callable[[], T], seconds: float, watched: MessageConnection | None = None) -> T:
        """Run a call of Monarch in the actor's context. Raises OSError, at once if ``watched`` is closed."""
        running = tasks.start(lambda: self._actor.copy().run(call), "rdma")
        deadline = time.monotonic() + seconds
        closed = select.poll()
        if watched is not None:
            closed.register(watched.stream, select.POLLIN)
        while not wait([running], POLL_SECONDS).done:
            if closed.poll(0):
                raise ConnectionError("the source has ended")
            if time.monotonic() > deadline:
                raise TimeoutError(f"RDMA did not answer within {seconds:g} s")
        if (error := running.exception()) is not None:
            raise OSError(one_line(error))
        return running.result()

    def offer(self, connection: MessageConnection, memory: SharedMapping) -> None:
        """Offer the pieces of a file that a reader asks for, until it closes the connection."""
        from monarch import rdma

        if not self.works():
            raise PeerRefused("the source cannot use RDMA")
        connection.send()
        while True:
            views = [memoryview(memory)[offset : offset + size] for offset, size in connection.receive()["ranges"]]
            buffers: list[Any] = []
            try:
                self._call(lambda: buffers.extend(map(rdma.RDMABuffer, views)), RDMA_PIECE_SECONDS)  # noqa: B023
                connection.send_signed(pickle.dumps(buffers))
                connection.send(checksum=_checksum(views))
                connection.receive()
            finally:
                with contextlib.suppress(OSError):
                    self._call(lambda: [each.drop().get() for each in buffers], RDMA_PIECE_SECONDS)  # noqa: B023

    def fetch(
        self, moves: Iterable[ByteMove], memory: WriterMemory, address: str, connect: Callable[[], MessageConnection]
    ) -> None:
        """Pull blocks from the rank at ``address``. Raises OSError after retiring the blocks that may still change."""
        from monarch import rdma

        moves = list(moves)

        def pull(connection: MessageConnection, piece: Piece) -> None:
            connection.send(ranges=[(move.source, move.size) for move in piece])
            handles = connection.receive_signed()
            checksum = connection.receive()["checksum"]
            targets = [memory.view((move.target, move.size)) for move in piece]

            def read() -> None:
                action = rdma.RDMAAction()
                for target, buffer in zip(targets, pickle.loads(handles), strict=True):
                    action.read_remote(target, buffer)
                action.submit(timeout=int(RDMA_PIECE_SECONDS)).get()

            try:
                self._call(read, RDMA_PIECE_SECONDS, connection)
                if _checksum(targets) != checksum:
                    raise OSError("the snapshot was corrupted in transit")
            except OSError:
                _abandoned.extend(targets)
                memory.retired.update(block.target for block in moves if any(_overlap(block, each) for each in piece))
                raise
            connection.send()

        try:
            in_parallel(pieces(moves, PIECE_BYTES), LANES, connect, pull)
        except OSError:
            self._failed.add(address)
            raise


def _checksum(views: Iterable[memoryview]) -> int:
    checksum = xxhash.xxh3_64()
    for view in views:
        checksum.update(view)
    return checksum.intdigest()


def _overlap(one: ByteMove, other: ByteMove) -> bool:
    return one.target < other.target + other.size and other.target < one.target + one.size
