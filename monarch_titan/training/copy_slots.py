"""A rank's side of the stores: the layout of a state in a slot, and writing, finding and reading it.

A slot holds the offset of the pickled structure, the bytes of the tensors, and then that structure.
"""

from __future__ import annotations

import functools
import io
import logging
import mmap
import os
import pickle
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from monarch_titan.control import tasks
from monarch_titan.control.copies import StoreAddress
from monarch_titan.training.copy_store import Label, closing_descriptor, request

logger = logging.getLogger(__name__)

ALIGNMENT = 64
"""Alignment of tensors in a slot, and the size of its header."""
GROWTH_BYTES = 2**20
"""Slots grow in multiples of this size, because the size of a dataloader's state varies."""
STAGING_BYTES, LANES = 2**25, 4
"""Size and number of the pinned buffers between a GPU and a slot. One thread cannot keep up with the GPU's link."""
UNMAP_BYTES = 2**24
"""Size of the pieces in which a slot is unmapped."""


def _round_up(size: int, unit: int) -> int:
    return -(-size // unit) * unit


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.contiguous().view(-1).view(torch.uint8)


class Snapshot:
    """A state whose structure is pickled at once. Its tensors must not change until ``write`` has returned."""

    def __init__(self, state: object) -> None:
        self._tensors: list[tuple[int, torch.Tensor]] = []
        self._end = ALIGNMENT
        file = io.BytesIO()
        _Pickler(file, self).dump(state)
        self._structure = file.getvalue()
        self.size = _round_up(self._end + len(self._structure), GROWTH_BYTES)
        self._device = next((tensor.device for _, tensor in self._tensors if not tensor.is_cpu), None)
        for stream, _ in () if self._device is None else _lanes(self._device):
            stream.wait_stream(torch.accelerator.current_stream())

    def add(self, tensor: torch.Tensor) -> int:
        """Reserve space for a tensor and return its offset."""
        offset, self._end = self._end, _round_up(self._end + tensor.nbytes, ALIGNMENT)
        if tensor.nbytes:
            self._tensors.append((offset, tensor))
        return offset

    def write(self, memory: mmap.mmap) -> None:
        """Write the state to ``size`` bytes of memory. GPU tensors are read on side streams."""
        target = torch.frombuffer(memory, dtype=torch.uint8)
        on_device = iter([entry for entry in self._tensors if not entry[1].is_cpu])  # shared by all lanes
        lanes = () if self._device is None else _lanes(self._device)
        downloads = [tasks.start(functools.partial(_download, on_device, target, *lane), "copy") for lane in lanes]
        for offset, tensor in self._tensors:
            if tensor.is_cpu:
                target[offset : offset + tensor.nbytes].copy_(_bytes(tensor))
        memory[:ALIGNMENT] = self._end.to_bytes(ALIGNMENT)
        memory[self._end : self._end + len(self._structure)] = self._structure
        for download in downloads:
            download.result()


@functools.cache
def _lanes(device: torch.device) -> list[tuple[torch.Stream, torch.Tensor]]:
    return [
        (torch.Stream(device), torch.empty(STAGING_BYTES, dtype=torch.uint8, pin_memory=True)) for _ in range(LANES)
    ]


def _download(
    tensors: Iterable[tuple[int, torch.Tensor]], target: torch.Tensor, stream: torch.Stream, staging: torch.Tensor
) -> None:
    torch.accelerator.set_device_index(stream.device_index)
    with stream:
        for offset, tensor in tensors:
            parts = target[offset : offset + tensor.nbytes].split(STAGING_BYTES)
            for source, part in zip(_bytes(tensor).split(STAGING_BYTES), parts, strict=True):
                staged = staging[: len(part)].copy_(source, non_blocking=True)
                stream.synchronize()
                part.copy_(staged)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, snapshot: Snapshot) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._snapshot = snapshot

    def persistent_id(self, value: Any) -> str | None:
        if type(value) is not torch.Tensor:
            return None
        return " ".join(map(str, (value.dtype, self._snapshot.add(value), *value.shape)))


class _Unpickler(pickle.Unpickler):
    def __init__(self, memory: mmap.mmap) -> None:
        super().__init__(io.BytesIO(memory[int.from_bytes(memory[:ALIGNMENT]) :]))
        self._bytes = torch.frombuffer(memory, dtype=torch.uint8)

    def persistent_load(self, reference: str) -> torch.Tensor:
        name, offset, *sizes = reference.removeprefix("torch.").split()
        dtype, shape = getattr(torch, name), torch.Size(map(int, sizes))
        tensor = self._bytes[int(offset) :][: shape.numel() * dtype.itemsize].view(dtype).view(shape)
        return tensor if shape else tensor.clone()  # an optimizer keeps a learning rate instead of copying it


class RankSlots:
    """The slots of one rank. ``store`` is the Unix socket of this host's store. Methods raise OSError."""

    def __init__(self, store: str, replica: int, rank: int) -> None:
        self._store, self._owner = store, {"replica": replica, "rank": rank}
        self._mapped: dict[int, mmap.mmap] = {}
        """Slot -> its memory. Mapping gigabytes again for each copy would take longer than copying them."""
        self._inodes: dict[int, int] = {}

    def keep_only(self, ranks: Sequence[int], host: str) -> StoreAddress:
        """Free all copies on this host except those of our replica's ``ranks``, and return the store's address."""
        self._mapped.clear()
        with request(self._store, "keep", replica=self._owner["replica"], ranks=ranks, host=host) as (_, address):
            return StoreAddress(**address)

    def is_mapped(self, slot: int, size: int) -> bool:
        """Return whether ``size`` bytes can be written to a slot without allocating or mapping memory."""
        return slot in self._mapped and len(self._mapped[slot]) >= size

    def write(self, label: Label, snapshot: Snapshot) -> None:
        """Write a copy on this host."""
        with request(self._store, "write", **self._owner, label=label, size=snapshot.size) as (connection, _):
            with closing_descriptor(connection.receive_descriptor()) as descriptor:
                inode = os.fstat(descriptor).st_ino
                if not self.is_mapped(label.slot, snapshot.size) or self._inodes[label.slot] != inode:
                    self._mapped[label.slot], self._inodes[label.slot] = _Mapping(descriptor, 0), inode
            snapshot.write(self._mapped[label.slot])
            connection.send()
            connection.receive()

    def send(self, label: Label, store: StoreAddress) -> None:
        """Send a copy from this host to another."""
        with (
            request(self._store, "read", **self._owner, label=label) as (source, file),
            closing_descriptor(source.receive_descriptor()) as descriptor,
            request(store, "write", **self._owner, label=label, size=file["size"]) as (connection, _),
        ):
            connection.send_bytes(descriptor, file["size"])
            connection.receive()

    def find(self, writer: str, stores: Sequence[StoreAddress]) -> dict[Label, StoreAddress | str]:
        """Return an attempt's complete copies on this host, or else in the first reachable store that has any."""
        for store in (self._store, *stores):
            try:
                with request(store, "labels", **self._owner) as (_, reply):
                    labels = [Label(*label) for label in reply["labels"]]
            except OSError as error:
                logger.info("no copies from %s: %s", getattr(store, "host", "this host"), error)
                continue
            if found := {label: store for label in labels if label.writer == writer}:
                return found
        return {}

    def read(self, label: Label, store: StoreAddress | str) -> Any:
        """Return a state with its tensors on the CPU. They may be views of the slot, so copy them."""
        with request(store, "read", **self._owner, label=label) as (connection, file):
            local = isinstance(store, str)
            descriptor = connection.receive_descriptor() if local else os.memfd_create("monarch-titan copy")
            with closing_descriptor(descriptor):
                if not local:
                    connection.receive_bytes(descriptor, file["size"])
                if not connection.receive()["intact"]:
                    raise OSError(f"the copy of step {label.step} was overwritten")
                return _Unpickler(_Mapping(descriptor, 0)).load()


class _Mapping(mmap.mmap):
    """The memory of a slot, which never keeps the rank's other threads from sending heartbeats.

    Mapping or unmapping all pages in one call stops every thread that needs the GIL or allocates memory. So pages are
    mapped when torch first touches them, and unmapped in pieces.
    """

    def __del__(self) -> None:
        for start in range(0, len(self), UNMAP_BYTES):
            self.madvise(mmap.MADV_DONTNEED, start, UNMAP_BYTES)  # the file keeps its contents
