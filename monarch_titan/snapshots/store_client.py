"""A rank's side of the stores: writing snapshots to its two slots, and reading those of any rank."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import pickle
import threading
from collections.abc import Callable, Collection, Generator, Hashable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from monarch_titan.control.data_interface import data_address
from monarch_titan.control.in_memory_checkpoint_rules import SLOTS, StoreAddress
from monarch_titan.runtime.timeouts import COPY_SILENCE_SECONDS, PEER_STATUS_SECONDS
from monarch_titan.snapshots.connection import MessageConnection, connect
from monarch_titan.snapshots.memory_file import BlockLoan, SharedMapping, WriterMemory
from monarch_titan.snapshots.rdma import RdmaTransport
from monarch_titan.snapshots.serialization import Parts, PickledPart, Snapshot, load_parts
from monarch_titan.snapshots.store import Range, SnapshotLabel, send_ranges
from monarch_titan.snapshots.transfer import ByteMove, over_tcp

logger = logging.getLogger(__name__)

NO_SLOT = -1
"""Emptying this slot leaves all snapshots as they are."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SnapshotPlace:
    """Where to find a snapshot of the same rank of any replica."""

    store: StoreAddress | str
    """Another host's store, or the Unix socket of this host's."""
    replica: int
    label: SnapshotLabel


@dataclass(frozen=True, kw_only=True, slots=True)
class WrittenSnapshot:
    """A snapshot in one of this rank's slots."""

    label: SnapshotLabel
    blocks: list[Range]
    """The block of each of its tensors."""
    new: list[Range]
    """The blocks that it does not share with the snapshot before it."""
    after: SnapshotLabel | None
    """The snapshot before it."""
    memory: WriterMemory
    grew: bool
    """Whether it needed memory that was new or not pinned yet, which is slower to write."""


@dataclass(frozen=True, slots=True)
class ReceivedSnapshot:
    """The parts of a snapshot. Their tensors are views of a slot, so copy them, or call ``lend_again``."""

    parts: Parts
    transport: str


class RankSlots:
    """The slots of one rank. Methods raise OSError, and can be called from any thread.

    Args:
        store: the Unix socket of this host's store.
        hostname: the name under which other hosts reach this one.
        transport: ``monarch.state_transport``.
        is_mirrored: whether other hosts keep the copies too.
        warn: gets the subject and the reason whenever a snapshot takes a slower way.
    """

    def __init__(
        self,
        store: str,
        replica: int,
        rank: int,
        *,
        hostname: str,
        secret: str,
        transport: str = "auto",
        rdma: RdmaTransport | None = None,
        keeps_copies: bool = False,
        is_mirrored: bool = False,
        warn: Callable[[str, str], None] = lambda _, reason: logger.warning(reason),
    ) -> None:
        self._warn = warn
        self._is_mirrored = is_mirrored
        self.store = store
        self.replica = replica
        self.rank = rank
        self.rdma = rdma
        self._hostname = hostname
        self.secret = secret
        self._transport = transport
        self.kept = 0
        """The slot of the newest copy."""
        self.keeps_copies = keeps_copies
        """Whether the slots hold copies. If not, their memory is freed when no snapshot is in use."""
        self.keeps_memory = False
        """Whether the memory stays allocated for the next snapshot even if ``keeps_copies`` is false."""
        self._memory: WriterMemory | None = None
        self._last: SnapshotLabel | None = None
        self._unchanged: dict[Hashable, int] = {}
        """Version of a tensor -> its offset in the last snapshot."""
        self._held: dict[SnapshotLabel, list[Range]] = {}
        """The snapshots that this process uses, with their blocks."""
        self._lock = threading.RLock()

    def _request(
        self, store: StoreAddress | str, verb: str, timeout: float = COPY_SILENCE_SECONDS, **arguments: Any
    ) -> MessageConnection:
        with contextlib.ExitStack() as on_error:
            connection = on_error.enter_context(connect(store, self.secret, timeout))
            connection.send(verb=verb, **arguments)
            on_error.pop_all()
        return connection

    def _ask(self, store: StoreAddress | str, verb: str, **arguments: Any) -> dict[str, Any]:
        with self._request(store, verb, **arguments) as connection:
            return connection.receive()

    @property
    def _owner(self) -> dict[str, Any]:
        return {"replica": self.replica, "rank": self.rank}

    # This host's store -----------------------------------------------------------------------------------------------

    def address(self) -> StoreAddress:
        """Open this host's store to the run's other hosts, and return its address on the data network."""
        port = self._ask(self.store, "listen", host=self._hostname, secret=self.secret)["port"]
        return StoreAddress(data_address(self._hostname), port)

    def keep_only(self, ranks: Sequence[int]) -> None:
        """Free all snapshots on this host except those of our replica's ``ranks``."""
        self._ask(self.store, "keep", replica=self.replica, ranks=list(ranks))

    def reserve(self, size: int, ranks: int = 1) -> None:
        """Raise PeerRefused unless this host has room for ``size`` bytes for each of this replica's ``ranks``."""
        self._ask(self.store, "reserve", **self._owner, size=size, ranks=ranks)

    def free_bytes(self) -> int:
        """Return the memory that this host has for snapshots, including that of the present ones."""
        return self._ask(self.store, "room")["free"]

    def in_use(self) -> set[int]:
        """Return the slots that are being read."""
        return {*self._ask(self.store, "labels", **self._owner)["in_use"], *(label.slot for label in list(self._held))}

    def spare_slot(self, in_use: Collection[int]) -> int:
        """Return the slot to overwrite, which is usually the older one.

        If only the older slot is being read, the newer one is returned. The older snapshot then stays complete.
        """
        older = (self.kept + 1) % SLOTS
        return self.kept if older in in_use and self.kept not in in_use else older

    def protect(self, slot: int) -> None:
        """Mark the slot of the newest copy, so that the next snapshot goes to the other one."""
        self.kept = slot

    def stop_keeping(self) -> None:
        """Keep no further copies, and free the memory if nothing needs it."""
        self.keeps_copies = False
        self.release()

    def release(self, label: SnapshotLabel | None = None) -> None:
        """End the use of a snapshot that was written with ``hold``, and free the memory if nothing needs it."""
        if label is not None:
            self._held.pop(label, None)
        if self.keeps_copies or self.keeps_memory:
            return
        with self._lock:
            if not self._held and not (self._memory is not None and self._memory.lent):
                self._memory = None
                self._last = None
                self._unchanged = {}
                with contextlib.suppress(OSError):  # without a store, the memory is free
                    self._ask(self.store, "drop", **self._owner)

    # Writing ---------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _emptied(self, slot: int) -> Generator[tuple[MessageConnection, WriterMemory, set[int]]]:
        """Empty a slot. Yields the connection that completes it, the memory, and the offsets that must not change."""
        with self._lock, self._request(self.store, "write", **self._owner, slot=slot) as connection:
            reply = connection.receive()
            descriptor = connection.receive_descriptor()
            if self._memory is not None and self._memory.inode == os.fstat(descriptor).st_ino:
                os.close(descriptor)
            else:
                self._memory = WriterMemory(descriptor, reply["layout"])
                self._last = None
                self._unchanged = {}
            held = (offset for blocks in list(self._held.values()) for offset, _ in blocks)
            try:
                yield connection, self._memory, {*reply["taken"], *held}
            except BaseException:
                with contextlib.suppress(OSError):  # or the next write could find the store waiting for this one
                    _complete(connection, self._memory)
                raise

    def prepare(self, sizes: Sequence[int], device: torch.device) -> None:
        """Grow the memory until it has blocks of these sizes, and pin all of it. Its snapshots stay."""
        with self._emptied(NO_SLOT) as (connection, memory, _):
            memory.allocate(sizes, taken=())
            _complete(connection, memory)
        memory.pin_all(device)
        self._warn_if_unpinned(memory)

    def lend(self, sizes: Sequence[int], device: torch.device, earlier: BlockLoan | None = None) -> BlockLoan:
        """Return pinned blocks that are in no snapshot. Before the memory grows, the older snapshot is given up.

        Args:
            earlier: it is returned again if it has these sizes, and no snapshot has it.
        """
        if earlier is not None and earlier.sizes != list(sizes):  # a state that was loaded without a momentum
            earlier = None
        loan = self._lend(NO_SLOT, sizes, earlier, may_grow=False)
        loan = loan or self._lend(self._dispensable_slot(), sizes, earlier, may_grow=True)
        assert loan is not None
        pins = [loan.memory.pin(offset, device) for offset in loan.offsets]
        if any(pins):
            self._warn_if_unpinned(loan.memory)
        return loan

    def lend_again(self, tensors: Sequence[torch.Tensor]) -> BlockLoan | None:
        """Within ``read``, lend the blocks of those of its tensors that are in this rank's memory, if it has any."""
        with self._lock:
            return None if self._memory is None else self._memory.lend_again(tensors)

    def _lend(self, slot: int, sizes: Sequence[int], earlier: BlockLoan | None, *, may_grow: bool) -> BlockLoan | None:
        with self._emptied(slot) as (connection, memory, taken):
            reused = {*taken, *self._unchanged.values()}  # the next snapshot refers to these, even from an emptied slot
            loan = None
            if earlier is not None and earlier.memory is memory and taken.isdisjoint(earlier.offsets):
                loan = earlier
            elif may_grow or None not in memory.find_free(sizes, reused):
                loan = memory.lend(sizes, reused)
            _complete(connection, memory)
        return loan

    def _dispensable_slot(self) -> int:
        """Return the slot that the next snapshot would overwrite, or ``NO_SLOT`` if its snapshot is needed."""
        if self.keeps_copies and self._is_mirrored:
            # Another host's newest copy may still be on its way. If that host is lost, all ranks need the older one.
            return NO_SLOT
        older = (self.kept + 1) % SLOTS
        if older in self.in_use():  # a healing peer may not have opened its snapshot yet
            return NO_SLOT
        labels = itertools.starmap(SnapshotLabel, self._ask(self.store, "labels", **self._owner)["labels"])
        # The newest copy may have failed, or made room for a peer's snapshot, which has the step 0.
        has_newest_copy = any(label.slot == self.kept and label.step for label in labels)
        return older if has_newest_copy or not self.keeps_copies else NO_SLOT

    def take_back(self, loan: BlockLoan) -> None:
        """End a loan. The snapshots that have its blocks keep them."""
        with self._lock:
            loan.memory.take_back(loan)
        self.release()

    def _warn_if_unpinned(self, memory: WriterMemory) -> None:
        if error := memory.pin_error:
            self._warn("pinned memory", f"snapshots take longer, because their memory cannot be pinned: {error}")

    def write(
        self,
        label: SnapshotLabel,
        snapshot: Snapshot,
        *,
        hold: bool = False,
        pinned: Callable[[], None] = lambda: None,
        queued: Callable[[], None] = lambda: None,
    ) -> WrittenSnapshot:
        """Write a snapshot to the slot of its label.

        Args:
            hold: keep it unchanged until ``release``.
            pinned: called when all its memory is pinned, before the first tensor is written.
            queued: called when all transfers from the device are queued. It must wait for them.
        """
        with self._emptied(label.slot) as (connection, memory, taken):
            unchanged = self._unchanged
            after = self._last
            size = memory.size
            # Forget the last snapshot, so that the next write reuses no blocks if this one fails.
            self._unchanged = {}
            self._last = None
            offsets = {index: unchanged[key] for index, key in snapshot.versions.items() if key in unchanged}
            changed = {index: tensor for index, tensor in enumerate(snapshot.tensors) if index not in offsets}
            offsets |= {
                index: at for index, tensor in changed.items() if (at := memory.lent_offset(tensor)) is not None
            }
            new = {index: tensor for index, tensor in changed.items() if index not in offsets}
            allocated = memory.allocate([tensor.nbytes for tensor in new.values()], {*taken, *offsets.values()})
            offsets |= dict(zip(new, allocated, strict=True))
            pins = [memory.pin(offsets[index], tensor.device) for index, tensor in new.items()]
            if any(pins):
                self._warn_if_unpinned(memory)
            pinned()
            for index, tensor in new.items():
                memory.write(offsets[index], tensor)
            queued()
            blocks: list[Range] = [(offsets[index], tensor.nbytes) for index, tensor in enumerate(snapshot.tensors)]
            _complete(connection, memory, label, blocks, snapshot.structure)
            self._unchanged = {key: offsets[index] for index, key in snapshot.versions.items()}
            self._last = label
            if hold:
                self._held[label] = blocks
        fresh = [blocks[index] for index in changed]
        grew = memory.size > size or any(pins)
        return WrittenSnapshot(label=label, blocks=blocks, new=fresh, after=after, memory=memory, grew=grew)

    def send(self, written: WrittenSnapshot, store: StoreAddress) -> None:
        """Send a copy from this host to another."""
        label = written.label
        place = SnapshotPlace(store=self.store, replica=self.replica, label=written.label)
        with (
            self._reading(place) as (_, _, structure, descriptor),
            self._request(store, "mirror", **self._owner, label=label, after=written.after or ()) as connection,
        ):
            ranges = written.new if connection.receive()["has_last"] else written.blocks
            connection.send(ranges=ranges)
            send_ranges(connection, descriptor, ranges)
            _complete(connection, written.memory, label, written.blocks, structure)

    # Reading ---------------------------------------------------------------------------------------------------------

    def find(self, replica: int, writer: str, stores: Sequence[StoreAddress]) -> dict[SnapshotLabel, SnapshotPlace]:
        """Return a writer's snapshots on this host, or else in the first reachable store that has any."""
        here = [self.store] if self._transport == "auto" or replica == self.replica else []
        timeout = COPY_SILENCE_SECONDS if replica == self.replica else PEER_STATUS_SECONDS
        for store in (*here, *stores):
            try:
                reply = self._ask(store, "labels", timeout=timeout, replica=replica, rank=self.rank)
            except OSError as error:
                logger.info("no snapshots from %s: %s", getattr(store, "host", "this host"), error)
                continue
            if found := [
                label for label in itertools.starmap(SnapshotLabel, reply["labels"]) if label.writer == writer
            ]:
                return {label: SnapshotPlace(store=store, replica=replica, label=label) for label in found}
        return {}

    def nearest(self, place: SnapshotPlace) -> SnapshotPlace:
        """Return the place of a snapshot on this host, if it is here and may be read from here."""
        return self.find(place.replica, place.label.writer, ()).get(place.label, place)

    def _open(
        self, place: SnapshotPlace, timeout: float, *, describe: bool
    ) -> tuple[MessageConnection, list[Range], bytes]:
        arguments: dict[str, Any] = {"replica": place.replica, "rank": self.rank, "label": place.label}
        with contextlib.ExitStack() as on_error:
            connection = self._request(place.store, "read", timeout, **arguments, describe=describe)
            on_error.enter_context(connection)
            blocks = connection.receive()["blocks"]
            structure = connection.receive_signed()
            on_error.pop_all()
        return connection, blocks, structure

    @contextlib.contextmanager
    def _reading(
        self, place: SnapshotPlace, timeout: float = COPY_SILENCE_SECONDS
    ) -> Generator[tuple[MessageConnection, list[Range], bytes, int]]:
        """Keep a snapshot unchanged. Yields the connection, its blocks, its structure and its file if that is here."""
        connection, blocks, structure = self._open(place, timeout, describe=True)
        with connection, contextlib.ExitStack() as stack:
            descriptor = -1
            if connection.is_local:
                stack.callback(os.close, descriptor := connection.receive_descriptor())
            yield connection, blocks, structure, descriptor

    @contextlib.contextmanager
    def mapped(self, replica: int, label: SnapshotLabel) -> Generator[SharedMapping]:
        """Yield the file of a snapshot on this host, and keep the snapshot unchanged."""
        with self._reading(SnapshotPlace(store=self.store, replica=replica, label=label)) as (*_, descriptor):
            yield SharedMapping(descriptor, 0)

    @contextlib.contextmanager
    def read(
        self,
        place: SnapshotPlace,
        wanted: Callable[[str], bool] = lambda _: True,
        *,
        offer: tuple[str, Callable[[], MessageConnection]] | None = None,
        timeout: float = COPY_SILENCE_SECONDS,
    ) -> Generator[ReceivedSnapshot]:
        """Yield the ``wanted`` parts of a snapshot. One from another host is first received into a slot of this rank.

        Args:
            offer: the address of a rank that can offer the snapshot over RDMA, and a function that asks it to.
            timeout: the longest silence of the store. A whole transfer may take longer.
        """
        with contextlib.ExitStack() as stack:
            connection, blocks, structure, descriptor = stack.enter_context(self._reading(place, timeout))
            parts: dict[str, PickledPart] = {
                name: part for name, part in pickle.loads(structure).items() if wanted(name)
            }
            memory = self._memory
            if connection.is_local and memory is not None and memory.inode == os.fstat(descriptor).st_ino:
                yield ReceivedSnapshot(load_parts(parts, lambda index: memory.tensor(blocks[index])), "memory")
                return
            if connection.is_local:
                file = functools.cache(
                    lambda: SharedMapping(descriptor, 0)
                )  # a state without tensors has an empty file
                yield ReceivedSnapshot(load_parts(parts, lambda index: file().tensor(*blocks[index])), "memory")
                return
            needed = sorted({tuple(blocks[index]) for part in parts.values() for index in part.tensors})
            stack.callback(self._release_received, place.label)
            tensor_at, transport = self._receive(place, needed, offer, timeout)
            connection.stream.close()  # the writer may use its slot again
            yield ReceivedSnapshot(load_parts(parts, lambda index: tensor_at(blocks[index][0])), transport)

    def _release_received(self, label: SnapshotLabel) -> None:
        with self._lock:
            # The targets of a failed RDMA read keep the whole file alive, so dropping it would free nothing.
            if not (self.keeps_copies or self.keeps_memory) and self._memory is not None and self._memory.retired:
                for block in self._held.get(label, ()):
                    self._memory.discard(block)
            self.release(label)

    def _receive(
        self,
        place: SnapshotPlace,
        blocks: Sequence[Range],
        offer: tuple[str, Callable[[], MessageConnection]] | None,
        timeout: float,
    ) -> tuple[Callable[[int], torch.Tensor], str]:
        """Fetch blocks into the spare slot. Returns a function from offset to bytes, and the transport used."""
        with self._emptied(self.spare_slot(self.in_use())) as (connection, memory, taken):
            self._unchanged = {}
            self._last = None
            transport = "tcp"

            def allocate() -> list[ByteMove]:
                targets = memory.allocate([size for _, size in blocks], taken)
                return [ByteMove(offset, target, size) for (offset, size), target in zip(blocks, targets, strict=True)]

            moves = allocate()
            if offer is not None and self.rdma is not None and self.rdma.works(offer[0]):
                try:
                    self.rdma.fetch(moves, memory, *offer)
                    transport = "rdma"
                except OSError as error:
                    self._warn("RDMA", f"the transfer over RDMA failed, and starts again over TCP: {error}")
                    moves = allocate()
            if transport == "tcp":
                over_tcp(moves, memory, lambda: self._open(place, timeout, describe=False)[0])
            _complete(connection, memory)
            targets: dict[int, Range] = {move.source: (move.target, move.size) for move in moves}
            self._held[place.label] = list(targets.values())
        return lambda offset: memory.tensor(targets[offset]), transport


def _complete(
    connection: MessageConnection,
    memory: WriterMemory,
    label: SnapshotLabel | None = None,
    blocks: Sequence[Range] = (),
    structure: bytes = b"",
) -> None:
    """Tell a store what has been written, and wait until it knows."""
    connection.send(layout=memory.layout, label=label, blocks=blocks)
    connection.send_signed(structure)
    connection.receive()
