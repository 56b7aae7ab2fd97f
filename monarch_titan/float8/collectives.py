"""Sums over ranks with one byte an element on the wire.

    each rank         its values -> codes, a segment a rank              quantize_pack, quantize_pack_ef
    all-to-all        segment w of everybody goes to rank w
    rank w            their sum in fp32, in the order of ranks -> codes  reduce_requant
    all-gather        the sums go to everybody
    each rank         codes -> values, its own segment's too, so that all ranks have the same bits

Two roundings whatever the number of ranks, where a ring would round once a hop. Large tensors go in chunks, so that
codes are made and summed while others are on the wire; ranks may be ``DEPTH`` chunks apart.

Error feedback (https://arxiv.org/abs/1901.09847) is of both roundings: rank w keeps what its own values lost and what
its sums lost. The second is as if it were its own: what it adds to the next round's sum makes up for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch.distributed.distributed_c10d import AllgatherOptions, AllToAllOptions

from monarch_titan.float8 import ops
from monarch_titan.float8.format import Format, Layout

CHUNK = 1 << 20
"""Elements that are quantized, sent and summed at a time."""

DEPTH = 4
"""Chunks whose all-to-alls are under way at a time: enough to fill the wire while one of them is summed."""

AHEAD = 3 * DEPTH
"""Chunks for which there is room: what is sent for a chunk has been expected since ``AHEAD`` chunks before it."""


class Waitable(Protocol):
    """What has been given to the wire."""

    def wait(self) -> Any: ...


class Wire(Protocol):
    """How bytes get from rank to rank. Calls are made in the same order by all ranks, and may overlap."""

    rank: int
    size: int

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        """What the next ``all_to_all`` and the next ``all_gather`` that are not expected yet will be given. May be
        left out: a message that is expected when it is sent does not have to ask first."""
        ...

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """Row w of ``sent``, uint8 (ranks, bytes), becomes our row of rank w's ``received``."""
        ...

    def all_gather(self, rows: torch.Tensor) -> Waitable:
        """Row w of ``rows``, uint8 (ranks, bytes), becomes what rank w has there."""
        ...


class PairWire:
    """Messages between pairs of ranks, all at once: over gloo, whose own all-to-all leaves a third of the line unused.

    Args:
        group: a process group whose ``send`` and ``recv`` take tensors of the CPU's memory.
        rank: our own among those who exchange.
        members: their ranks in the group, where these are not all.
    """

    def __init__(self, group: Any, rank: int, size: int, members: Sequence[int] | None = None) -> None:
        self._group, self.rank, self.size = group, rank, size
        self._members = range(size) if members is None else members
        # Each starts with its next one, or all of them would send to the same.
        self._others = [(rank + distance) % size for distance in range(1, size)]
        self._expected: tuple[deque[list[Waitable]], ...] = (deque(), deque())

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        for tag, incoming in enumerate((received, rows)):
            self._expected[tag].append(self._receive(incoming, tag))

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        received[self.rank].copy_(sent[self.rank])
        return self._exchange([sent[other] for other in self._others], received, 0)

    def all_gather(self, rows: torch.Tensor) -> Waitable:
        return self._exchange([rows[self.rank]] * len(self._others), rows, 1)

    def _receive(self, incoming: torch.Tensor, tag: int) -> list[Waitable]:
        return [self._group.recv([incoming[other]], self._members[other], tag) for other in reversed(self._others)]

    def _exchange(self, outgoing: Sequence[torch.Tensor], incoming: torch.Tensor, tag: int) -> Waitable:
        # Messages of one tag between two ranks arrive in the order of their sends.
        expected = self._expected[tag]
        receives = expected.popleft() if expected else self._receive(incoming, tag)
        rows = zip(self._others, outgoing, strict=True)
        sends = [self._group.send([row], self._members[other], tag) for other, row in rows]
        return _All([*receives, *sends], [*outgoing, incoming])


class GroupWire:
    """A process group's own collectives: over NCCL and RCCL, and over gloo for what is in a GPU's memory.

    Args:
        group: a process group as TorchFT wraps them.
        rank: our own in it.
    """

    def __init__(self, group: Any, rank: int, size: int) -> None:
        self._group, self.rank, self.size = group, rank, size

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        """Nothing: collectives need no word of those to come."""

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        return self._group.alltoall_base(received, sent, [], [], AllToAllOptions())

    def all_gather(self, rows: torch.Tensor) -> Waitable:
        own = rows[self.rank].clone()  # gloo wants it elsewhere
        return self._group.allgather([list(rows)], [own], AllgatherOptions())


@dataclass(slots=True)
class _All:
    """Messages under way, and the memory that they are read from and written to: it must outlive them."""

    works: list[Waitable]
    memory: Sequence[torch.Tensor]

    def wait(self) -> None:
        for work in self.works:
            work.wait()


@dataclass(frozen=True, kw_only=True, slots=True)
class Sum:
    """A sum as it came off the wire; the same bytes on every rank."""

    format: Format
    chunks: list[torch.Tensor]
    """Wire buffers, uint8 (ranks, stride), of ``CHUNK`` elements each or what is left."""
    sent: int
    """Bytes that this rank has given to the wire for it: codes, scales and padding."""

    def read(self, out: torch.Tensor) -> None:
        """Write the sum into ``out``, float32 or bfloat16, flat, of the size of what was summed."""
        for wire, part in zip(self.chunks, _chunks(out), strict=True):
            ops.unpack_out(wire, part, self.format.element)


def all_reduce(values: torch.Tensor, wire: Wire, format: Format) -> int:
    """Replace the values by their sum over all ranks; the bytes that this rank has sent. Raises what the wire raises.

    Args:
        values: float32 or bfloat16, flat and contiguous, of the same size on every rank.
    """
    return _Round(values, wire, format, None).run()


def all_reduce_with_feedback(values: torch.Tensor, carried: torch.Tensor, wire: Wire, format: Format) -> Sum:
    """The sum of what all ranks have in ``values + carried``. Raises what the wire raises.

    Args:
        values: float32 (numel,), contiguous, of the same size on every rank. Replaced by what this round has lost, to
            be carried to the next one.
        carried: what earlier rounds have lost, like ``values``, zeros at first. Left as it is, so that a round that
            fails can be taken anew.
    """
    round_ = _Round(values, wire, format, carried)
    sent = round_.run()
    return Sum(format=format, chunks=round_.sums, sent=sent)


def _chunks(flat: torch.Tensor) -> Sequence[torch.Tensor]:
    return flat.split(CHUNK) if flat.numel() else ()


def layouts(numel: int, ranks: int, format: Format) -> list[Layout]:
    """Of the chunks of so many elements."""
    sizes = (min(CHUNK, numel - start) for start in range(0, numel, CHUNK))
    return [Layout(format=format, numel=size, segments=ranks) for size in sizes]


class _Round:
    """One all-reduce, with error feedback where something is ``carried``."""

    def __init__(self, values: torch.Tensor, wire: Wire, format: Format, carried: torch.Tensor | None) -> None:
        self._wire, self._format, self._values = wire, format, _chunks(values)
        self._carried = None if carried is None else _chunks(carried)
        self._layouts = layouts(values.numel(), wire.size, format)
        # A chunk's codes lie where those of the chunk DEPTH before it lay.
        self._sent = self._rows(DEPTH)
        # So do what others send for it and its sums, but these are expected before their time: see _expect.
        self._received = self._rows(AHEAD)
        # With feedback the values hold what is lost, and the sums must wait where they arrive.
        self.sums = self._rows(AHEAD if carried is None else len(self._layouts))
        # Messages under way, the oldest first. Whoever waits for one lets go of it, and of the memory that it holds.
        self._scattered: deque[Waitable] = deque()
        self._gathered: deque[Waitable] = deque()

    def _rows(self, count: int) -> list[torch.Tensor]:
        """Wire buffers for so many chunks, or for all of them where there are fewer."""
        return [self._values[0].new_empty(layout.shape, dtype=torch.uint8) for layout in self._layouts[:count]]

    def run(self) -> int:
        """All chunks, in three stages that are ``DEPTH`` chunks apart; the bytes sent."""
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
        """A chunk's rows among those that chunks share; the last chunk has shorter ones."""
        rows, stride = self._layouts[chunk].shape
        return buffers[chunk % len(buffers)].view(-1)[: rows * stride].view(rows, stride)

    def _expect(self, chunk: int) -> None:
        """Announce room for a chunk, long before it comes: word of it would queue behind what is being sent."""
        self._wire.expect(self._buffer(self._received, chunk), self._buffer(self.sums, chunk))

    def _scatter(self, chunk: int) -> None:
        """Quantize our values of a chunk, and send every rank its segment."""
        values, sent, segments = self._values[chunk], self._buffer(self._sent, chunk), self._wire.size
        element = self._format.element
        if self._carried is None:
            ops.quantize_pack_out(values, sent, segments, element)
        else:
            # The sum of the two is quantized, in place of the second: so the values make room for what is lost.
            ops.quantize_pack_ef_out(self._carried[chunk], values, sent, segments, element)
        self._scattered.append(self._wire.all_to_all(self._buffer(self._received, chunk), sent))

    def _sum(self, chunk: int) -> None:
        """Sum our segment of a chunk over the ranks, and send it to everybody."""
        self._scattered.popleft().wait()
        received, sums = self._buffer(self._received, chunk), self._buffer(self.sums, chunk)
        element = self._format.element
        if self._carried is None:
            ops.reduce_requant_out(received, sums[self._wire.rank], element)
        else:
            self._sum_with_feedback(chunk, received, sums[self._wire.rank])
        self._gathered.append(self._wire.all_gather(sums))

    def _sum_with_feedback(self, chunk: int, received: torch.Tensor, own: torch.Tensor) -> None:
        numel, rank = self._layouts[chunk].segment, self._wire.rank
        element = self._format.element
        total = ops.reduce_segments(received, numel, element)
        lost = self._values[chunk][rank * numel : (rank + 1) * numel]
        room = F.pad(lost, (0, numel - lost.numel()))  # the last segments may be shorter, or empty
        ops.quantize_pack_ef_out(total, room, own.unsqueeze(0), 1, element)
        lost.copy_(room[: lost.numel()])

    def _finish(self, chunk: int) -> None:
        """Have the sums of all ranks for a chunk."""
        self._gathered.popleft().wait()
        if self._carried is None:
            sums = self._buffer(self.sums, chunk)
            ops.unpack_out(sums, self._values[chunk], self._format.element)
