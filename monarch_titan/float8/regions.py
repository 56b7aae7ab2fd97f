"""Sums over replicas in several regions, of which little is to cross the lines between these.

    in each region     all-to-all: member w gets segment w of everybody and sums it     one byte an element
    between regions    members w sum theirs, as in ``collectives.py``                   one byte an element of a segment
    in each region     everybody gets the sums, in the bytes in which they came

With four replicas a region, a quarter crosses of what does where all exchange with all. There are as many segments as
the smallest region has members; who else a region has owns none. A sum has three roundings in the place of two, and
error feedback makes up for all of them: who owns a segment carries what its region's sum lost.

Everything is in the host's memory, where gloo can send it from.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from monarch_titan.float8 import collectives, ops
from monarch_titan.float8.collectives import PairWire, Sum
from monarch_titan.float8.format import Format, Layout

STRETCH = 1 << 24
"""Elements that take the three steps together. Who owns no segment waits for those who do: with all elements at once,
that could take longer than the limit of a message."""


class Regions:
    """Carries bytes between ranks of which some are far away.

    Args:
        group: as :class:`PairWire` takes it.
        rank: our own in it.
        regions: the ranks of each, ours among them; each has some.
    """

    def __init__(self, group: Any, rank: int, regions: Sequence[Sequence[int]]) -> None:
        self._group = group
        self._near = next(members for members in regions if rank in members)
        self.own = self._near.index(rank)
        """Our place in our region, and the segment that we own if there are as many."""
        self.size, self.regions, self.segments = len(self._near), len(regions), min(map(len, regions))
        self.far: PairWire | None = None
        """To the owners of the same segment in other regions; None for who owns none."""
        if self.own < self.segments:
            owners = [members[self.own] for members in regions]
            self.far = PairWire(group, owners.index(rank), len(regions), owners)

    def to_owners(self, rows: torch.Tensor) -> torch.Tensor:
        """Send row w, uint8 (segments, bytes), to who owns segment w. What we get for ours, uint8 (members, bytes)."""
        received = rows.new_empty((0 if self.far is None else self.size, rows.shape[1]))
        if self.far is not None:
            received[self.own] = rows[self.own]
        self._exchange(list(rows), list(received))
        return received

    def from_owners(self, row: torch.Tensor, numel: int) -> torch.Tensor:
        """The rows that the owners of all segments give, uint8 (segments, numel); ours is for everybody."""
        rows = row.new_empty((self.segments, numel))
        if self.far is not None:
            rows[self.own] = row
        self._exchange([] if self.far is None else [row] * self.size, list(rows))
        return rows

    def _exchange(self, outgoing: Sequence[torch.Tensor], incoming: Sequence[torch.Tensor]) -> None:
        """Send a row to each of the first members, and receive one from each of the first."""

        def others(rows: Sequence[torch.Tensor]) -> list[tuple[torch.Tensor, int]]:
            return [(row, self._near[place]) for place, row in enumerate(rows) if place != self.own]

        works = [self._group.recv([row], other, 0) for row, other in others(incoming)]
        works += [self._group.send([row], other, 0) for row, other in others(outgoing)]
        for work in works:
            work.wait()


@dataclass(frozen=True, kw_only=True, slots=True)
class RegionalSum:
    """A sum as it came from the owners of its segments; the same bytes on every rank."""

    stretches: list[list[Sum]]
    """Of each, its segments. They have equal sizes; what is left of the last ones is zeros."""
    sent: int
    """Bytes that this rank has given to the wire for it."""

    def read(self, out: torch.Tensor) -> None:
        """Write the sum into ``out``, float32 or bfloat16, flat, of the size of what was summed."""
        for segments, stretch in zip(self.stretches, out.split(STRETCH), strict=True):
            size = -(-stretch.numel() // len(segments))
            room = segments[0].chunks[0].new_empty(size, dtype=out.dtype)
            for index, segment in enumerate(segments):
                part = stretch[index * size : (index + 1) * size]
                segment.read(room)
                part.copy_(room[: part.numel()])


def all_reduce(values: torch.Tensor, carried: torch.Tensor | None, wire: Regions, format: Format) -> RegionalSum:
    """The sum of what all ranks have in ``values``, or in ``values + carried``. Raises what the wire raises.

    Args:
        values: float32 (numel,), contiguous, of the same size on every rank. Where something is carried, replaced by
            what this round has lost.
        carried: what earlier rounds have lost, like ``values``, zeros at first. Left as it is.
    """
    parts = values.split(STRETCH)
    before = [None] * len(parts) if carried is None else carried.split(STRETCH)
    found = [_all_reduce(part, old, wire, format) for part, old in zip(parts, before, strict=True)]
    return RegionalSum(stretches=[segments for segments, _ in found], sent=sum(sent for _, sent in found))


def _all_reduce(
    values: torch.Tensor, carried: torch.Tensor | None, wire: Regions, format: Format
) -> tuple[list[Sum], int]:
    """The sums of a stretch's segments, and the bytes that this rank has sent."""
    layout = Layout(format=format, numel=values.numel(), segments=wire.segments)
    codes = values.new_empty(layout.shape, dtype=torch.uint8)
    if carried is None:
        ops.quantize_pack_out(values, codes, wire.segments, format.element)
    else:
        # The sum of the two is quantized, in place of the second: so the values make room for what is lost.
        ops.quantize_pack_ef_out(carried, values, codes, wire.segments, format.element)
    received = wire.to_owners(codes)
    sent, own = codes[0].numel() * (wire.segments - (wire.far is not None)), codes.new_empty(0)
    if wire.far is not None:
        total = ops.reduce_segments(received, layout.segment, format.element)
        of_all = collectives.all_reduce_with_feedback(total, torch.zeros_like(total), wire.far, format)
        if carried is not None:
            lost = values[wire.own * layout.segment : (wire.own + 1) * layout.segment]
            lost += total[: lost.numel()]
        own = torch.cat([chunk.flatten() for chunk in of_all.chunks])
        sent += of_all.sent + own.numel() * (wire.size - 1)
    shapes = [each.shape for each in collectives.layouts(layout.segment, wire.regions, format)]
    rows = wire.from_owners(own, sum(map(math.prod, shapes)))
    return [_sum(row, shapes, format) for row in rows], sent


def _sum(row: torch.Tensor, shapes: list[tuple[int, int]], format: Format) -> Sum:
    chunks = [part.view(shape) for part, shape in zip(row.split(list(map(math.prod, shapes))), shapes, strict=True)]
    return Sum(format=format, chunks=chunks, sent=0)
