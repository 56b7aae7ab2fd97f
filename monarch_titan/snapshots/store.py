"""The store of a host: it keeps the ranks' snapshots in memory. Importing this module does not load torch.

It is part of the host's server (``host/services.py``), which outlives the trainers. Each rank has one anonymous file
(memfd), which the kernel frees however the run ends. Ranks on this host get its descriptor, and others send and fetch
ranges of it. The rank decides where its tensors lie; the store remembers that for each of its slots.

A slot loses its label when writing starts and gets the new label when writing has finished, so a partial snapshot is
never found. The blocks of a snapshot are not used again while a connection reads it.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

import xxhash

from monarch_titan import upstream
from monarch_titan.control.in_memory_checkpoint_rules import MEMORY_SHARE
from monarch_titan.snapshots.connection import MessageConnection, PeerRefused
from monarch_titan.snapshots.host_memory import available_bytes

IO_BYTES = 2**20
"""Size of one read or write, small enough to hash while it is in the CPU cache."""

Range: TypeAlias = Sequence[int]
"""The offset and the size of some bytes in a rank's file."""


class SnapshotLabel(NamedTuple):
    """The identity of a complete snapshot. All ranks' copies of a step have the same label."""

    step: int
    outer_step: int
    lineage: str
    writer: str
    """Random id of the attempt that wrote a copy, or of a single snapshot that is no copy."""
    slot: int
    number: int = 0
    """Counts a writer's copies. A step can have two: one for a checkpoint, and one after validation."""


@dataclass(slots=True, eq=False)
class _Entry:
    """A complete snapshot."""

    label: SnapshotLabel
    structure: bytes
    blocks: list[Range]
    readers: int = 0


@dataclass(eq=False)
class _File:
    """The memory of one rank. It is freed when neither the store nor a connection refers to it."""

    descriptor: int = field(default_factory=lambda: upstream.memfd_create("monarch-titan snapshots"))
    layout: list[list[int]] = field(default_factory=list)
    slots: dict[int, _Entry] = field(default_factory=dict)
    replaced: list[_Entry] = field(default_factory=list)
    """Snapshots that have left their slot while they were read."""
    last: SnapshotLabel | None = None
    """The snapshot that was written last."""
    writing: bool = False

    def __post_init__(self) -> None:
        weakref.finalize(self, os.close, self.descriptor)

    def entries(self) -> list[_Entry]:
        return [*self.slots.values(), *self.replaced]

    def clear(self, slot: int) -> None:
        self.replaced = [each for each in (*self.replaced, self.slots.pop(slot, None)) if each and each.readers]


def steps(ranges: Sequence[Range]) -> Iterator[tuple[int, int]]:
    """Yield the ranges in chunks of at most ``IO_BYTES``."""
    for offset, size in ranges:
        for start in range(offset, offset + size, IO_BYTES):
            yield start, min(IO_BYTES, offset + size - start)


def send_ranges(connection: MessageConnection, descriptor: int, ranges: Sequence[Range]) -> None:
    """Send ranges of a file, followed by their signed checksum."""
    checksum = xxhash.xxh3_64()
    buffer = memoryview(bytearray(IO_BYTES))
    for offset, size in steps(ranges):
        os.preadv(descriptor, [data := buffer[:size]], offset)
        checksum.update(data)
        connection.stream.sendall(data)
    connection.send(checksum=checksum.intdigest())


class SnapshotStore:
    """Keeps snapshots until it is closed or the process ends.

    Args:
        shared: whether several replicas train on this host at once.
        available: returns the bytes of memory that are still free.
    """

    def __init__(self, *, shared: bool, available: Callable[[], int] = available_bytes) -> None:
        self._shared = shared
        self._available = available
        self._files: dict[tuple[int, int], _File] = {}
        self._reserved: dict[tuple[int, int], int] = {}
        """(replica, rank) -> the bytes that its snapshots will take."""
        self._lock = threading.Lock()

    def close(self) -> None:
        """Free all snapshots."""
        self._free(lambda *_: True)

    def free(self, replica: int) -> None:
        """Free all snapshots of a replica."""
        self._free(lambda owner, _: owner == replica)

    def _free(self, outdated: Callable[[int, int], bool]) -> None:
        with self._lock:
            freed = [self._files.pop(key) for key in list(self._files) if outdated(*key)]
            self._reserved = {key: size for key, size in self._reserved.items() if not outdated(*key)}
        freed.clear()  # outside the lock, because gigabytes take seconds

    # Requests of this host's ranks -----------------------------------------------------------------------------------

    def keep(self, connection: MessageConnection, replica: int, ranks: list[int]) -> None:
        """Free the snapshots that do not belong on this host any more."""
        self._free(lambda owner, rank: not (rank in ranks if owner == replica else self._shared))
        connection.send()

    def drop(self, connection: MessageConnection, replica: int, rank: int) -> None:
        """Free the snapshots of a rank."""
        self._free(lambda *key: key == (replica, rank))
        connection.send()

    def reserve(self, connection: MessageConnection, replica: int, rank: int, size: int, ranks: int) -> None:
        """Reserve ``size`` bytes for a rank, if there is room for as much for all ``ranks`` of its replica here.

        Their own reservations do not count. These may be for something smaller, until they ask for the same.
        """
        with self._lock:
            peers = sum(each for key, each in self._reserved.items() if key[0] != replica)
            needed = peers + size * ranks
            free = self._free_bytes()
            if size and needed > MEMORY_SHARE * free:
                raise PeerRefused(
                    f"they need {needed / 2**30:,.2f} GiB on {socket.gethostname()}, more than "
                    f"{MEMORY_SHARE:.0%} of its free {free / 2**30:,.2f} GiB"
                )
            self._reserved[replica, rank] = size
        connection.send()

    def room(self, connection: MessageConnection) -> None:
        """Reply with the free memory. That of the snapshots counts as free."""
        with self._lock:
            free = self._free_bytes()
        connection.send(free=free)

    def _free_bytes(self) -> int:
        return self._available() + sum(512 * os.fstat(file.descriptor).st_blocks for file in self._files.values())

    def write(self, connection: MessageConnection, replica: int, rank: int, slot: int) -> None:
        """Empty a slot, and tell the rank which blocks it must not touch."""
        with self._writing((replica, rank), slot) as file:
            with self._lock:
                taken = [offset for entry in file.entries() for offset, _ in entry.blocks]
            connection.send(layout=file.layout, taken=taken)
            connection.send_descriptor(file.descriptor)
            self._complete(connection, file)
        connection.send()

    # Requests of any rank --------------------------------------------------------------------------------------------

    def labels(self, connection: MessageConnection, replica: int, rank: int) -> None:
        """Reply with a rank's complete snapshots, and the slots that are being read."""
        with self._lock:
            entries = list(file.slots.values()) if (file := self._files.get((replica, rank))) else []
        in_use = [entry.label.slot for entry in entries if entry.readers]
        connection.send(labels=[entry.label for entry in entries], in_use=in_use)

    def read(self, connection: MessageConnection, replica: int, rank: int, label: list[Any], describe: bool) -> None:
        """Keep a snapshot unchanged and send the ranges that the rank asks for, until it closes the connection."""
        with self._lock:
            file = self._files.get((replica, rank))
            entry = (
                next((each for each in file.entries() if each.label == SnapshotLabel(*label)), None) if file else None
            )
            if file is None or entry is None:
                raise PeerRefused(f"the snapshot of step {SnapshotLabel(*label).step} is gone")
            entry.readers += 1
        try:
            connection.send(blocks=entry.blocks if describe else [])
            connection.send_signed(entry.structure if describe else b"")
            if connection.is_local:
                connection.send_descriptor(file.descriptor)
            if describe:  # this connection is idle while others fetch
                connection.allow_silence()
            while True:
                send_ranges(connection, file.descriptor, connection.receive()["ranges"])
        finally:
            with self._lock:
                entry.readers -= 1

    def mirror(
        self, connection: MessageConnection, replica: int, rank: int, label: list[Any], after: list[Any]
    ) -> None:
        """Receive another host's copy at the same offsets: only its new blocks, if we have the one before."""
        new = SnapshotLabel(*label)
        with self._lock:
            old = self._files.get((replica, rank))
            if old and any(each.readers or each.label.writer != new.writer for each in old.entries()):
                del self._files[replica, rank]
        with self._writing((replica, rank), new.slot) as file:
            connection.send(has_last=file.last == tuple(after))
            ranges = connection.receive()["ranges"]
            file.last = None
            checksum = xxhash.xxh3_64()
            buffer = memoryview(bytearray(IO_BYTES))
            offsets = {offset for offset, _ in ranges}
            with self._lock:
                for slot, entry in list(file.slots.items()):
                    if not offsets.isdisjoint(offset for offset, _ in entry.blocks):
                        file.clear(slot)
            for offset, size in steps(ranges):
                connection.fill(data := buffer[:size])
                checksum.update(data)
                if os.pwrite(file.descriptor, data, offset) < size:
                    raise PeerRefused("the in-memory checkpoint was written only in part")
            if connection.receive()["checksum"] != checksum.intdigest():
                raise PeerRefused("the in-memory checkpoint was corrupted in transit")
            self._complete(connection, file)
        connection.send()

    @contextlib.contextmanager
    def _writing(self, key: tuple[int, int], slot: int) -> Generator[_File]:
        with self._lock:
            if (file := self._files.get(key)) is None or file.writing:  # an earlier attempt may still write to it
                file = self._files[key] = _File()
            file.clear(slot)
            file.writing = True
        try:
            yield file
        finally:
            file.writing = False

    def _complete(self, connection: MessageConnection, file: _File) -> None:
        """Take the description of what was written. Without a label, the slot stays empty."""
        written = connection.receive()
        structure = connection.receive_signed()
        with self._lock:
            file.layout = written["layout"]
            if written["label"]:
                label = file.last = SnapshotLabel(*written["label"])
                file.slots[label.slot] = _Entry(label, structure, written["blocks"])
