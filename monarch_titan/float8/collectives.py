"""All-reduce with one byte per element on the wire.

    each rank         its values -> codes, one segment per rank           quantize_pack, quantize_pack_ef
    all-to-all        segment w of every rank goes to rank w
    rank w            their sum in fp32, in the order of ranks -> codes  reduce_requant
    all-gather        the sums go to all ranks
    each rank         codes -> values, including its own segment, so that all ranks have the same bits

Values are rounded twice for any number of ranks; a ring would round once per hop. Large tensors are split into chunks,
so that computation overlaps with communication. Ranks may be up to ``DEPTH`` chunks apart.

Error feedback (https://arxiv.org/abs/1901.09847) covers both roundings. Rank w adds the rounding error of the segment
it sums to the residual of its own values, so the next round compensates for both.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch.distributed.distributed_c10d import AllgatherOptions, AllToAllOptions

from monarch_titan.float8 import ops
from monarch_titan.float8.format import BlockFormat, SegmentLayout

CHUNK = 1 << 20
"""Elements that a CPU quantizes, sends and sums at a time."""

GPU_CHUNK = 1 << 26
"""The same on a GPU, where the messages of a small chunk would take less time than their launches."""

DEPTH = 4
"""Number of all-to-alls in flight: enough to keep the link busy while one chunk is summed."""

AHEAD = 3 * DEPTH
"""Number of receive buffers: the receives of a chunk are posted this many chunks in advance."""


class PendingTransfer(Protocol):
    """A pending transfer."""

    def wait(self) -> Any: ...


class ByteTransport(Protocol):
    """Byte transport between ranks. All ranks make the same calls in the same order; calls may overlap."""

    rank: int
    size: int

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        """Post receive buffers for the next ``all_to_all`` and ``all_gather`` that have none yet. This is optional; it
        saves the sender from waiting for the receiver."""
        ...

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> PendingTransfer:
        """Send row w of ``sent``, uint8 (ranks, bytes), to rank w, and receive row w of ``received`` from it."""
        ...

    def all_gather(self, rows: torch.Tensor) -> PendingTransfer:
        """Fill row w of ``rows``, uint8 (ranks, bytes), from the same row on rank w."""
        ...


class PairWire:
    """Concurrent point-to-point messages for gloo, whose own all-to-all leaves a third of the bandwidth unused.

    Args:
        group: a process group whose ``send`` and ``recv`` take CPU tensors.
        rank: this process's index among the participants.
        members: the participants' ranks in the group; by default all ranks.
    """

    def __init__(self, group: Any, rank: int, size: int, members: Sequence[int] | None = None) -> None:
        self._group = group
        self.rank = rank
        self.size = size
        self._members = range(size) if members is None else members
        # Each rank starts with its successor, so that they do not all send to the same peer at once.
        self._others = [(rank + distance) % size for distance in range(1, size)]
        self._expected: tuple[deque[list[PendingTransfer]], ...] = (deque(), deque())

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        for tag, incoming in enumerate((received, rows)):
            self._expected[tag].append(self._receive(incoming, tag))

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> PendingTransfer:
        received[self.rank].copy_(sent[self.rank])
        return self._exchange([sent[other] for other in self._others], received, 0)

    def all_gather(self, rows: torch.Tensor) -> PendingTransfer:
        return self._exchange([rows[self.rank]] * len(self._others), rows, 1)

    def _receive(self, incoming: torch.Tensor, tag: int) -> list[PendingTransfer]:
        return [self._group.recv([incoming[other]], self._members[other], tag) for other in reversed(self._others)]

    def _exchange(self, outgoing: Sequence[torch.Tensor], incoming: torch.Tensor, tag: int) -> PendingTransfer:
        # Messages of one tag between two ranks arrive in the order of their sends.
        expected = self._expected[tag]
        receives = expected.popleft() if expected else self._receive(incoming, tag)
        rows = zip(self._others, outgoing, strict=True)
        sends = [self._group.send([row], self._members[other], tag) for other, row in rows]
        return _PendingMessages([*receives, *sends], [*outgoing, incoming])


class GroupWire:
    """Native collectives of a process group, for gloo with GPU tensors.

    Args:
        group: a TorchFT process group.
        rank: this process's rank in the group.
        more: further groups of the same ranks. Successive collectives rotate through all groups.
    """

    def __init__(self, group: Any, rank: int, size: int, more: Sequence[Any] = ()) -> None:
        self.rank = rank
        self.size = size
        self._scattering = itertools.cycle([group, *more])
        self._gathering = itertools.cycle([group, *more])

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        """Do nothing: collectives have no receives to post."""

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> PendingTransfer:
        return next(self._scattering).alltoall_base(received, sent, [], [], AllToAllOptions())

    def all_gather(self, rows: torch.Tensor) -> PendingTransfer:
        segment = rows[self.rank].clone()  # gloo needs an input that does not alias the output
        return next(self._gathering).allgather([list(rows)], [segment], AllgatherOptions())


@dataclass(slots=True)
class _PendingMessages:
    """Pending messages, with references that keep their buffers alive."""

    works: list[PendingTransfer]
    memory: Sequence[torch.Tensor]

    def wait(self) -> None:
        for work in self.works:
            work.wait()


@dataclass(frozen=True, kw_only=True, slots=True)
class QuantizedSum:
    """A quantized sum, with identical bytes on every rank."""

    format: BlockFormat
    chunks: list[torch.Tensor]
    """Wire buffers, uint8 (ranks, stride), of one chunk each; the last may have fewer."""
    sent: int
    """Bytes that this rank sent, including scales and padding."""

    def read(self, out: torch.Tensor) -> None:
        """Dequantize the sum into ``out``: flat, float32 or bfloat16, of the input's size, on any device."""
        for wire, chunk in self._paired_chunks(out):
            ops.unpack_out(wire, chunk, self.format.element)

    def pieces(self, like: torch.Tensor) -> Iterator[torch.Tensor]:
        """Yield what ``read`` would write into a tensor, one chunk at a time, and leave that tensor unchanged."""
        for wire, chunk in self._paired_chunks(like):
            piece = torch.empty_like(chunk)
            ops.unpack_out(wire, piece, self.format.element)
            yield piece

    def _paired_chunks(self, out: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        chunks = _chunks(out, on_gpu=any(not wire.is_cpu for wire in self.chunks))
        return ((wire.to(out.device), chunk) for wire, chunk in zip(self.chunks, chunks, strict=True))


def all_reduce(values: torch.Tensor, wire: ByteTransport, format: BlockFormat) -> int:
    """Sum ``values`` over all ranks in place and return the bytes sent. Transport errors propagate.

    Args:
        values: float32 or bfloat16, flat and contiguous, of the same size on every rank.
    """
    return _Round(values, wire, format, None).run()


def all_reduce_with_feedback(
    values: torch.Tensor, residual: torch.Tensor, wire: ByteTransport, format: BlockFormat
) -> QuantizedSum:
    """Return the sum of ``values + residual`` over all ranks. Transport errors propagate.

    Args:
        values: float32 (numel,), contiguous, of the same size on every rank. Overwritten with the next residual.
        residual: the rounding error of earlier rounds, like ``values`` but on any device; zeros at first. Not
            modified, so that a failed round can be retried.
    """
    round_ = _Round(values, wire, format, residual)
    sent = round_.run()
    return QuantizedSum(format=format, chunks=round_.sums, sent=sent)


def _chunks(flat: torch.Tensor, *, on_gpu: bool) -> Sequence[torch.Tensor]:
    return flat.split(GPU_CHUNK if on_gpu else CHUNK) if flat.numel() else ()


def layouts(numel: int, ranks: int, format: BlockFormat, *, on_gpu: bool = False) -> list[SegmentLayout]:
    """Return the layout of each chunk of a tensor with ``numel`` elements."""
    chunk = GPU_CHUNK if on_gpu else CHUNK
    sizes = (min(chunk, numel - start) for start in range(0, numel, chunk))
    return [SegmentLayout(format=format, numel=size, segments=ranks) for size in sizes]


class _Round:
    """One all-reduce, with error feedback if ``residual`` is given."""

    def __init__(
        self, values: torch.Tensor, wire: ByteTransport, format: BlockFormat, residual: torch.Tensor | None
    ) -> None:
        on_gpu = not values.is_cpu
        self._wire = wire
        self._format = format
        self._values = _chunks(values, on_gpu=on_gpu)
        self._residual = None if residual is None else _chunks(residual, on_gpu=on_gpu)
        self._layouts = layouts(values.numel(), wire.size, format, on_gpu=on_gpu)
        # Send buffers are reused every DEPTH chunks.
        self._sent = self._rows(DEPTH)
        # Receives are posted early (see _expect), so they need more buffers.
        self._received = self._rows(AHEAD)
        # With feedback the values hold the next residual, so every sum must stay in its receive buffer.
        self.sums = self._rows(AHEAD if residual is None else len(self._layouts))
        # Pending messages, oldest first. Each is dropped after its wait, which releases its buffers.
        self._scattered: deque[PendingTransfer] = deque()
        self._gathered: deque[PendingTransfer] = deque()

    def _rows(self, count: int) -> list[torch.Tensor]:
        """Allocate wire buffers for up to ``count`` chunks."""
        return [self._values[0].new_empty(layout.shape, dtype=torch.uint8) for layout in self._layouts[:count]]

    def run(self) -> int:
        """Pipeline all chunks through three stages, ``DEPTH`` chunks apart, and return the bytes sent."""
        chunks = range(len(self._layouts))
        for chunk in chunks[:AHEAD]:
            self._expect(chunk)
        for step in range(len(chunks) + 2 * DEPTH):
            if step - 2 * DEPTH in chunks:
                self._finish(step - 2 * DEPTH)
                if step - 2 * DEPTH + AHEAD in chunks:
                    self._expect(step - 2 * DEPTH + AHEAD)
            if step - DEPTH in chunks:
                self._sum(step - DEPTH)
            if step in chunks:
                self._scatter(step)
        return sum(2 * (self._wire.size - 1) * layout.stride for layout in self._layouts)

    def _buffer(self, buffers: list[torch.Tensor], chunk: int) -> torch.Tensor:
        """Return a chunk's view into a ring of buffers; the last chunk may have shorter rows."""
        rows, stride = self._layouts[chunk].shape
        return buffers[chunk % len(buffers)].view(-1)[: rows * stride].view(rows, stride)

    def _expect(self, chunk: int) -> None:
        """Post a chunk's receives early; later, the ready notification would queue behind outgoing data."""
        self._wire.expect(self._buffer(self._received, chunk), self._buffer(self.sums, chunk))

    def _scatter(self, chunk: int) -> None:
        """Quantize a chunk and send every rank its segment."""
        values = self._values[chunk]
        sent = self._buffer(self._sent, chunk)
        segments = self._wire.size
        element = self._format.element
        if self._residual is None:
            ops.quantize_pack_out(values, sent, segments, element)
        else:
            # The kernel overwrites its second argument with the new residual, so the values go there.
            residual = self._residual[chunk].to(values.device, non_blocking=True)
            ops.quantize_pack_ef_out(residual, values, sent, segments, element)
        self._scattered.append(self._wire.all_to_all(self._buffer(self._received, chunk), sent))

    def _sum(self, chunk: int) -> None:
        """Sum this rank's segment of a chunk and send the result to all ranks."""
        self._scattered.popleft().wait()
        received = self._buffer(self._received, chunk)
        sums = self._buffer(self.sums, chunk)
        element = self._format.element
        if self._residual is None:
            ops.reduce_requant_out(received, sums[self._wire.rank], element)
        else:
            self._sum_with_feedback(chunk, received, sums[self._wire.rank])
        self._gathered.append(self._wire.all_gather(sums))

    def _sum_with_feedback(self, chunk: int, received: torch.Tensor, segment: torch.Tensor) -> None:
        layout = self._layouts[chunk]
        rank = self._wire.rank
        element = self._format.element
        error = self._values[chunk][rank * layout.segment : (rank + 1) * layout.segment]
        # The last segments may be shorter. The kernel pads a block with zeros, but adds no block.
        has_all_blocks = SegmentLayout(format=self._format, numel=len(error)).blocks == layout.blocks
        padded = error if has_all_blocks else F.pad(error, (0, layout.segment - len(error)))
        total = ops.reduce_segments(received, len(padded), element)
        ops.quantize_pack_ef_out(total, padded, segment.unsqueeze(0), 1, element)
        if not has_all_blocks:
            error.copy_(padded[: len(error)])

    def _finish(self, chunk: int) -> None:
        """Wait for all sums of a chunk and, without feedback, dequantize them."""
        self._gathered.popleft().wait()
        if self._residual is None:
            sums = self._buffer(self.sums, chunk)
            ops.unpack_out(sums, self._values[chunk], self._format.element)
