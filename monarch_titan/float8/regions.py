"""Hierarchical all-reduce that minimizes the traffic between regions. Every stage sends one byte per element.

    in each region     all-to-all: member w gets segment w of every member and sums it
    between regions    the owners of segment w all-reduce it, as in ``collectives.py``
    in each region     the owners forward the quantized sums to all members

With four replicas per region, the links between regions carry a quarter of a flat all-reduce's traffic. The size of the
smallest region is the number of segments; extra members of larger regions own none. Values are rounded three times
instead of twice. Error feedback covers all three: a segment's owner keeps the error of its region's sum.

All tensors are on the CPU, as gloo's point-to-point messages require.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from monarch_titan.float8 import collectives, ops
from monarch_titan.float8.collectives import PairWire, QuantizedSum
from monarch_titan.float8.format import BlockFormat, SegmentLayout

BUCKET = 1 << 24
"""Elements per pass through the three stages. Ranks without a segment wait for the owners; for a whole tensor, that
wait could exceed the message timeout."""


class RegionTransport:
    """Byte transport between ranks that are grouped into regions.

    Args:
        group: a process group, as for :class:`PairWire`.
        rank: this process's rank in the group.
        regions: the ranks of each region. No region is empty, and one contains ``rank``.
    """

    def __init__(self, group: Any, rank: int, regions: Sequence[Sequence[int]]) -> None:
        self._group = group
        self._members = next(members for members in regions if rank in members)
        self.index = self._members.index(rank)
        """This rank's index in its region, and the index of its segment if it owns one."""
        self.size = len(self._members)
        self.regions = len(regions)
        self.segments = min(map(len, regions))
        self.between_regions: PairWire | None = None
        """Transport to the owners of the same segment in other regions; None if this rank owns no segment."""
        if self.index < self.segments:
            owners = [members[self.index] for members in regions]
            self.between_regions = PairWire(group, owners.index(rank), len(regions), owners)

    def to_owners(self, rows: torch.Tensor) -> torch.Tensor:
        """Send row w of uint8 (segments, bytes) to its owner. Return the received rows, uint8 (members, bytes)."""
        received = rows.new_empty((0 if self.between_regions is None else self.size, rows.shape[1]))
        if self.between_regions is not None:
            received[self.index] = rows[self.index]
        self._exchange(list(rows), list(received))
        return received

    def from_owners(self, row: torch.Tensor, numel: int) -> torch.Tensor:
        """Gather ``row`` from every segment owner in the region into uint8 (segments, numel)."""
        rows = row.new_empty((self.segments, numel))
        if self.between_regions is not None:
            rows[self.index] = row
        self._exchange([] if self.between_regions is None else [row] * self.size, list(rows))
        return rows

    def _exchange(self, outgoing: Sequence[torch.Tensor], incoming: Sequence[torch.Tensor]) -> None:
        """Send ``outgoing[i]`` to member i and receive ``incoming[i]`` from it, skipping this rank."""

        def others(rows: Sequence[torch.Tensor]) -> list[tuple[torch.Tensor, int]]:
            return [(row, self._members[index]) for index, row in enumerate(rows) if index != self.index]

        works = [self._group.recv([row], other, 0) for row, other in others(incoming)]
        works += [self._group.send([row], other, 0) for row, other in others(outgoing)]
        for work in works:
            work.wait()


@dataclass(frozen=True, kw_only=True, slots=True)
class RegionalSum:
    """A quantized sum over all regions, with identical bytes on every rank."""

    buckets: list[list[QuantizedSum]]
    """The segments of each bucket, zero-padded to equal size."""
    sent: int
    """Bytes that this rank sent."""

    def read(self, out: torch.Tensor) -> None:
        """Dequantize the sum into ``out``: flat, float32 or bfloat16, of the input's size."""
        for segments, bucket in zip(self.buckets, out.split(BUCKET), strict=True):
            size = -(-bucket.numel() // len(segments))
            for index, segment in enumerate(segments):
                chunk = bucket[index * size : (index + 1) * size]
                if len(chunk) == size:
                    segment.read(chunk)
                else:  # the last segments may be shorter
                    segment.read(padded := chunk.new_empty(size))
                    chunk.copy_(padded[: len(chunk)])

    def pieces(self, like: torch.Tensor) -> Iterator[torch.Tensor]:
        """Yield what ``read`` would write into a tensor, one bucket at a time, and leave that tensor unchanged."""
        for segments, bucket in zip(self.buckets, like.split(BUCKET), strict=True):
            piece = torch.empty_like(bucket)
            RegionalSum(buckets=[segments], sent=0).read(piece)
            yield piece


def all_reduce(
    values: torch.Tensor, residual: torch.Tensor | None, wire: RegionTransport, format: BlockFormat
) -> RegionalSum:
    """Return the sum of ``values``, plus ``residual`` if given, over all ranks. Transport errors propagate.

    Args:
        values: float32 (numel,), contiguous, of the same size on every rank. Overwritten with the next residual if
            ``residual`` is given.
        residual: the rounding error of earlier rounds, like ``values``; zeros at first. Not modified.
    """
    buckets = values.split(BUCKET)
    residuals = [None] * len(buckets) if residual is None else residual.split(BUCKET)
    results = [_all_reduce(bucket, old, wire, format) for bucket, old in zip(buckets, residuals, strict=True)]
    return RegionalSum(buckets=[segments for segments, _ in results], sent=sum(sent for _, sent in results))


def _all_reduce(
    values: torch.Tensor, residual: torch.Tensor | None, wire: RegionTransport, format: BlockFormat
) -> tuple[list[QuantizedSum], int]:
    """All-reduce one bucket. Return the sum of each segment and the bytes sent."""
    layout = SegmentLayout(format=format, numel=values.numel(), segments=wire.segments)
    codes = values.new_empty(layout.shape, dtype=torch.uint8)
    if residual is None:
        ops.quantize_pack_out(values, codes, wire.segments, format.element)
    else:
        # The kernel overwrites its second argument with the new residual, so the values go there.
        ops.quantize_pack_ef_out(residual, values, codes, wire.segments, format.element)
    received = wire.to_owners(codes)
    other_owners = wire.segments if wire.between_regions is None else wire.segments - 1
    sent = codes[0].numel() * other_owners
    packed = codes.new_empty(0)
    if wire.between_regions is not None:
        total = ops.reduce_segments(received, layout.segment, format.element)
        global_sum = collectives.all_reduce_with_feedback(total, torch.zeros_like(total), wire.between_regions, format)
        if residual is not None:
            error = values[wire.index * layout.segment : (wire.index + 1) * layout.segment]
            error += total[: error.numel()]
        packed = torch.cat([chunk.flatten() for chunk in global_sum.chunks])
        sent += global_sum.sent + packed.numel() * (wire.size - 1)
    shapes = [each.shape for each in collectives.layouts(layout.segment, wire.regions, format)]
    rows = wire.from_owners(packed, sum(map(math.prod, shapes)))
    return [_sum(row, shapes, format) for row in rows], sent


def _sum(row: torch.Tensor, shapes: list[tuple[int, int]], format: BlockFormat) -> QuantizedSum:
    chunks = [chunk.view(shape) for chunk, shape in zip(row.split(list(map(math.prod, shapes))), shapes, strict=True)]
    return QuantizedSum(format=format, chunks=chunks, sent=0)
