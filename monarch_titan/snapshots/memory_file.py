"""A rank's memory file in the store: its division into blocks, its mapping, and transfers from the device into it.

The file is a sequence of segments, and a segment is a sequence of blocks. A block keeps its size for ever and holds one
tensor. States have the same tensors each time, so free blocks always fit, and the file stops growing after a window.
"""

from __future__ import annotations

import bisect
import functools
import itertools
import mmap
import os
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import torch

from monarch_titan import upstream
from monarch_titan.snapshots.serialization import as_bytes
from monarch_titan.snapshots.store import Range

ALIGNMENT = 64
"""Alignment of blocks in bytes."""
SEGMENT_BYTES = 2**28
"""Size of a segment, unless one tensor is larger. Pinning a segment blocks other calls to the GPU's driver."""
PIECE_BYTES = 2**25
"""Size of one transfer from a GPU, which takes about a millisecond."""
UNMAP_BYTES = 2**24
"""Size of the pieces in which memory is unmapped."""


def round_up(size: int, unit: int = ALIGNMENT) -> int:
    return -(-size // unit) * unit


class SharedMapping(mmap.mmap):
    """Shared memory that never keeps the rank's other threads from sending heartbeats.

    Mapping or unmapping all pages in one call stops every thread that needs the GIL or allocates memory. So pages are
    mapped when they are first touched, and unmapped in pieces.
    """

    def __init__(self, *_: object, **__: object) -> None:
        self._pinned: dict[int, Callable[[], None] | None] = {}
        """Offset of a range -> the function that unpins it, or None if pinning it has failed."""
        self.pin_error = ""
        self.address = self.tensor(0, 1).data_ptr()

    def tensor(self, offset: int, size: int) -> torch.Tensor:
        """Return a range as uint8, with a storage of exactly that size."""
        return torch.frombuffer(self, dtype=torch.uint8, count=size, offset=offset)

    def pin(self, offset: int, size: int, device: torch.device) -> bool:
        """Let the device write to a range directly, and return whether this was the first attempt to pin it.

        If the device cannot, its driver copies through a buffer.
        """
        if offset in self._pinned:
            return False
        address = self.address + offset
        if error := upstream.pin_memory(device, address, size):
            self.pin_error = error
        self._pinned[offset] = None if error else functools.partial(upstream.unpin_memory, device, address)
        return True

    def discard(self, offset: int, size: int) -> None:
        """Free the whole pages of a range, also in the file, unless a device may write to them."""
        start = round_up(offset, mmap.PAGESIZE)
        if (length := (offset + size - start) // mmap.PAGESIZE * mmap.PAGESIZE) > 0 and not self._pinned:
            self.madvise(mmap.MADV_REMOVE, start, length)

    def __del__(self) -> None:
        if self.closed:  # it could not be mapped
            return
        for unpin in filter(None, self._pinned.values()):
            unpin()
        for start in range(0, len(self), UNMAP_BYTES):
            self.madvise(mmap.MADV_DONTNEED, start, UNMAP_BYTES)  # the file keeps its contents


class _Segment(NamedTuple):
    """The unit of pinning. Segments that are added together share a mapping, because each takes a descriptor."""

    start: int
    size: int
    mapping: SharedMapping
    mapped_from: int
    """Offset of the mapping in the file."""


class BlockLoan(NamedTuple):
    """Blocks that training uses as its own memory. A snapshot of their tensors refers to them and copies nothing."""

    memory: WriterMemory
    offsets: list[int]
    tensors: list[torch.Tensor]
    """Each block as uint8."""

    @property
    def sizes(self) -> list[int]:
        return [each.nbytes for each in self.tensors]


class WriterMemory:
    """The writer's view of its file. Takes over ``descriptor``.

    Args:
        layout: the sizes of the blocks of each segment, as an earlier attempt has left them.
    """

    def __init__(self, descriptor: int, layout: Sequence[list[int]]) -> None:
        self._descriptor = descriptor
        self.inode = os.fstat(descriptor).st_ino
        weakref.finalize(self, os.close, descriptor)
        self.layout: list[list[int]] = []
        self.size = 0
        self.retired: set[int] = set()
        """Offsets of the blocks that are never used again."""
        self.lent: dict[tuple[int, int], int] = {}
        """The address and the size of each tensor of a loan -> its offset."""
        self._segments: list[_Segment] = []
        self._blocks: dict[int, list[int]] = {}
        """Size -> the offsets of the blocks of that size, in ascending order."""
        self._queued_bytes = 0
        """Of the transfers since the last kernel."""
        self._add_segments(layout)

    def allocate(self, sizes: Sequence[int], taken: Collection[int]) -> list[int]:
        """Return the offsets of blocks for tensors of these sizes, without those in ``taken``. The file may grow."""
        sizes = [round_up(size) for size in sizes]
        found = self.find_free(sizes, taken)
        segments = list[list[int]]()
        room = 0
        for size in (size for size, offset in zip(sizes, found, strict=True) if offset is None):
            if size > room:
                segments.append([])
                room = SEGMENT_BYTES
            segments[-1].append(size)
            room -= size
        added = iter(self._add_segments(segments))
        return [next(added) if offset is None else offset for offset in found]

    def find_free(self, sizes: Sequence[int], taken: Collection[int]) -> list[int | None]:
        """Return what ``allocate`` would, with None for each block that the file lacks."""
        unusable = {*taken, *self.retired, *self.lent.values()}
        sizes = [round_up(size) for size in sizes]
        free = {size: (each for each in self._blocks.get(size, ()) if each not in unusable) for size in set(sizes)}
        return [next(free[size], None) for size in sizes]

    def lend(self, sizes: Sequence[int], taken: Collection[int]) -> BlockLoan:
        """Allocate blocks that no snapshot overwrites until ``take_back``."""
        return self._lend(self.allocate(sizes, taken), sizes)

    def lend_again(self, tensors: Sequence[torch.Tensor]) -> BlockLoan | None:
        """Lend the blocks of those tensors that ``tensor`` has returned, with their contents, if there are any."""
        found = [(offset, each.nbytes) for each in tensors if (offset := self._offset_of(each)) is not None]
        return self._lend([offset for offset, _ in found], [size for _, size in found]) if found else None

    def _offset_of(self, tensor: torch.Tensor) -> int | None:
        address = tensor.data_ptr()
        for _, _, mapping, mapped_from in self._segments if tensor.nbytes else ():
            if 0 <= address - mapping.address < len(mapping):
                return mapped_from + address - mapping.address
        return None

    def _lend(self, offsets: list[int], sizes: Sequence[int]) -> BlockLoan:
        tensors = [self.tensor(block) for block in zip(offsets, sizes, strict=True)]
        self.lent |= dict(zip(map(_extent, tensors), offsets, strict=True))
        return BlockLoan(self, offsets, tensors)

    def take_back(self, loan: BlockLoan) -> None:
        for tensor in loan.tensors:
            del self.lent[_extent(tensor)]

    def lent_offset(self, tensor: torch.Tensor) -> int | None:
        """Return the offset of a tensor that is a whole block of a loan, or None."""
        return self.lent.get(_extent(tensor)) if tensor.is_cpu and tensor.is_contiguous() else None

    def _add_segments(self, layout: Sequence[list[int]]) -> list[int]:
        """Append segments to the file, and return the offsets of their blocks."""
        # The gap after each keeps the blocks of two segments from looking like one range.
        lengths = [round_up(sum(sizes) + 1, mmap.ALLOCATIONGRANULARITY) for sizes in layout]
        if not lengths:
            return []
        if os.fstat(self._descriptor).st_size < self.size + sum(lengths):
            os.ftruncate(self._descriptor, self.size + sum(lengths))
        mapping = SharedMapping(self._descriptor, sum(lengths), offset=self.size)
        mapped_from = self.size
        offsets = []
        for sizes, length in zip(layout, lengths, strict=True):
            self._segments.append(_Segment(self.size, length, mapping, mapped_from))
            self.layout.append(sizes)
            for offset, size in zip(itertools.accumulate(sizes, initial=self.size), sizes, strict=False):
                self._blocks.setdefault(size, []).append(offset)
                offsets.append(offset)
            self.size += length
        return offsets

    def _segment(self, offset: int) -> _Segment:
        return self._segments[bisect.bisect_right(self._segments, offset, key=lambda each: each.start) - 1]

    def locate(self, offset: int) -> tuple[SharedMapping, int]:
        """Return the mapping of an offset in the file, and the offset within it."""
        segment = self._segment(offset)
        return segment.mapping, offset - segment.mapped_from

    def discard(self, block: Range) -> None:
        """Free the memory of a block that no snapshot has, unless it is lent."""
        if block[0] not in self.lent.values():
            mapping, offset = self.locate(block[0])
            mapping.discard(offset, block[1])

    def tensor(self, block: Range) -> torch.Tensor:
        """Return a range within a segment as uint8."""
        mapping, offset = self.locate(block[0])
        return mapping.tensor(offset, block[1])

    def view(self, block: Range) -> memoryview:
        """Return a range within a segment."""
        mapping, offset = self.locate(block[0])
        return memoryview(mapping)[offset : offset + block[1]]

    def pin(self, offset: int, device: torch.device) -> bool:
        """Pin the segment of a block for transfers from a device. Returns False if there was nothing to do."""
        if device.type == "cpu":
            return False
        segment = self._segment(offset)
        return segment.mapping.pin(segment.start - segment.mapped_from, segment.size, device)

    def pin_all(self, device: torch.device) -> None:
        """Pin each segment for transfers from a device."""
        for segment in self._segments:
            self.pin(segment.start, device)

    @property
    def pin_error(self) -> str:
        """The reason why a segment could not be pinned, or ""."""
        return max((segment.mapping.pin_error for segment in self._segments), default="")

    def write(self, offset: int, tensor: torch.Tensor) -> None:
        """Copy a tensor to a block. From a device, the transfer is only queued on the current stream.

        A GPU's copy engine serves one stream until that has other work. Without a kernel after each piece, an
        ``item()`` of the next step would wait for the whole snapshot.
        """
        self.pin(offset, tensor.device)
        block = self.tensor((offset, tensor.nbytes))
        if tensor.is_cpu:
            block.copy_(as_bytes(tensor))
            return
        for target, piece in zip(block.split(PIECE_BYTES), as_bytes(tensor).split(PIECE_BYTES), strict=True):
            target.copy_(piece, non_blocking=True)
            self._queued_bytes += len(piece)
            if self._queued_bytes >= PIECE_BYTES:
                self._queued_bytes = 0
                piece.new_ones(1)


def _extent(tensor: torch.Tensor) -> tuple[int, int]:
    return tensor.data_ptr(), tensor.nbytes
