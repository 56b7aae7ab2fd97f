"""Tells a wrong sum from a rounded one, by bounds that follow from the arithmetic.

Each member describes each block of its values with three numbers, which are summed in float32 beside the values:

    bound        its largest magnitude, plus rounding. No element of the sum can exceed the sum of these.
    probe        a linear function of the block, so the probe of the sum is the sum of the probes,
    tolerance    up to the sum of these.

The probe is the sum of the block. With FP8, whose worst rounding would hide any error in that, it is one element, at
another position in each block.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F

from monarch_titan.rank.tensors import pieces_on_device

BLOCK = 4096
"""Elements that share three numbers, which add 0.07% to the bytes of float32 and 0.3% to those of FP8."""

PROBE_STRIDE = 77
"""The probed position moves by this much from block to block.

It is odd, so any 128 blocks in a row probe all 128 lanes of a kernel, and any 4,096 all positions of a block.
"""

FLOAT32_ERROR = 2.0**-23

PROBE_ADDITIONS = 64
"""Roundings in the sum of a block, which devices add as a tree."""

FLOAT8_ERROR = 0.25
"""A value is rounded up to three times. Each time, e4m3 changes it by at most 1/16 of itself."""

FLOAT8_BLOCK_ERROR = 1 / 64
"""And int8 changes it by at most 1/254 of the largest value nearby."""

FLUSHED = 2.0**-110
"""Covers subnormal numbers, which a device may replace by 0."""


def size(numel: int) -> int:
    """Return the number of elements in the description of ``numel`` values."""
    return 3 * math.ceil(numel / BLOCK)


def describe(
    values: torch.Tensor,
    members: int,
    *,
    quantized: bool = False,
    residual: torch.Tensor | None = None,
    limit: float = math.inf,
) -> torch.Tensor:
    """Return the bounds, the probes and the tolerances of one member's flat float32 values, as one flat tensor.

    Args:
        residual: FP8's error feedback, which is sent with the values. It may be in host memory.
        limit: the largest magnitude of the values by a separate measurement. A larger value makes the sum wrong.
    """
    largest = _largest(values)
    if limit < math.inf:
        largest = largest.where(largest < limit, limit)
    probes = _joined(_probes(values, quantized=quantized), values)
    if residual is not None:
        measured = measure(pieces_on_device(residual, values.device), quantized=quantized)
        largest = largest + _joined(measured.largest, values)
        probes = probes + _joined(measured.probes, values)
    if not quantized:
        error = (members + PROBE_ADDITIONS) * FLOAT32_ERROR * largest + FLUSHED
        return torch.cat([largest + error, probes, min(len(values), BLOCK) * error])
    padded = F.pad(largest, (1, 1))  # a block of FP8 may begin in the block before, or end in the next
    error = FLOAT8_BLOCK_ERROR * largest.maximum(padded[:-2]).maximum(padded[2:]) + FLUSHED
    return torch.cat([(1 + FLOAT8_ERROR) * largest + error, probes, FLOAT8_ERROR * probes.abs() + error])


def bounds_of(description: torch.Tensor) -> torch.Tensor:
    """Return the bound of each block."""
    return description[: len(description) // 3]


class BlockStatistics(NamedTuple):
    """The figures of the blocks of a sum, in consecutive pieces."""

    probes: list[torch.Tensor]
    largest: list[torch.Tensor]
    """Empty if the bounds are not checked."""


def measure(total: Iterable[torch.Tensor], *, quantized: bool = False, with_largest: bool = True) -> BlockStatistics:
    """Measure a sum that comes in consecutive pieces.

    Args:
        with_largest: False saves a pass. In float32, a value far beyond its bound also shows in the probe.
    """
    measured = BlockStatistics([], [])
    for piece in _whole_blocks(total):
        measured.probes.extend(_probes(piece, quantized=quantized, first_block=sum(map(len, measured.probes))))
        if with_largest:
            measured.largest.append(_largest(piece))
    return measured


def matches(measured: Sequence[BlockStatistics], descriptions: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return whether some sums match the sums of the members' descriptions. All share the kernels of one comparison."""
    pairs = sorted(zip(measured, descriptions, strict=True), key=lambda pair: not pair[0].largest)
    bounds, expected, tolerances = torch.cat([each.view(3, len(each) // 3) for _, each in pairs], dim=1)
    probes = torch.cat([piece for each, _ in pairs for piece in each.probes])
    largest = torch.cat([piece for each, _ in pairs for piece in each.largest])
    holds = (probes - expected).abs() <= tolerances
    holds[: len(largest)].logical_and_(largest <= bounds[: len(largest)])
    return _all_finite_blocks(holds, bounds)


def is_bounded(residual: torch.Tensor, description: torch.Tensor) -> torch.Tensor:
    """Return whether the rounding error of a sum is within the bounds of the sum itself."""
    bounds = bounds_of(description)
    return _all_finite_blocks(_largest(residual) <= bounds, bounds)


def _all_finite_blocks(holds: torch.Tensor, bounds: torch.Tensor) -> torch.Tensor:
    """If a member's own values overflow, that is no fault of the sum. The guard judges that member."""
    return (holds | ~(BLOCK * bounds).isfinite()).all()


def _whole_blocks(pieces: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Join each piece that ends within a block with the next."""
    rest = None
    for piece in pieces:
        rest = piece if rest is None else torch.cat([rest, piece])
        if len(rest) % BLOCK == 0:
            yield rest
            rest = None
    if rest is not None:
        yield rest


def _largest(values: torch.Tensor) -> torch.Tensor:
    if values.is_cpu:  # where that norm takes 10 times as long as these two passes
        return _joined([blocks.amax(1).maximum(-blocks.amin(1)) for blocks in _matrices(values)], values)
    return _joined([torch.linalg.vector_norm(blocks, math.inf, dim=1) for blocks in _matrices(values)], values)


def _probes(values: torch.Tensor, *, quantized: bool, first_block: int = 0) -> list[torch.Tensor]:
    if not quantized:
        return [blocks.sum(1) for blocks in _matrices(values)]
    probes = []
    start = (first_block + 1) * PROBE_STRIDE
    for blocks in _matrices(values):
        end = start + len(blocks) * PROBE_STRIDE
        positions = torch.arange(start, end, PROBE_STRIDE, device=values.device) % blocks.shape[1]
        probes.append(blocks.gather(1, positions[:, None])[:, 0])
        start = end
    return probes


def _matrices(values: torch.Tensor) -> list[torch.Tensor]:
    """Return the whole blocks as rows, and then the last block if it is shorter."""
    count = len(values) // BLOCK
    matrices = values[: count * BLOCK].view(count, BLOCK), values[None, count * BLOCK :]
    return [each for each in matrices if each.numel()]


def _joined(pieces: list[torch.Tensor], values: torch.Tensor) -> torch.Tensor:
    """Join the figures of the blocks of ``values``."""
    if len(pieces) == 1:
        return pieces[0]
    return torch.cat(pieces) if pieces else values
