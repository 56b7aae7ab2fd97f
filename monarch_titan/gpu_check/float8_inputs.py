"""Inputs on which an FP8 kernel is most likely to go wrong. ``monarch-titan check`` and the tests use the same ones."""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F

from monarch_titan.float8 import reference
from monarch_titan.float8.format import BLOCK, BlockFormat

SPECIAL = {
    "zeros": [0.0],
    "negative zero": [-0.0],
    "one NaN": [1.0, float("nan")],
    "one Inf": [1.0, float("inf")],
    "one -Inf": [-float("inf"), -1.0],
    "NaN and Inf": [float("nan"), float("inf")],
    "1e-38": [1e-38, -1e-38, 1e-40],
    "bf16 subnormals": [2.0**-133, -(2.0**-127)],
    "fp32 subnormals": [2.0**-149, -(2.0**-148)],
    "max finite": [torch.finfo(torch.float32).max, -1.0],
    "bf16 max finite": [torch.finfo(torch.bfloat16).max, -1e30],
    "wide": [2.0**-i for i in range(40)],
    "powers of two": [448.0, 224.0, -448.0],
    "just above a power of two": [448.0 * (1 + 2**-7), 1.0],
    "rounds to negative zero": [448.0, -1e-4],
}
"""The first values of blocks that are otherwise zero."""

FILLER = 0x55
"""The content of outputs before an operation, so that an element which it does not write is noticed."""


@dataclass(frozen=True, kw_only=True, slots=True)
class QuantizationCase:
    """Values to quantize, and how they and their wire buffer lie in memory."""

    name: str
    values: torch.Tensor
    """Flat, fp32, on the CPU."""
    segments: int = 1
    shift: int = 0
    """Floats start this many elements after an aligned address, and codes this many words of 4 bytes."""
    gap: int = 0
    """Bytes between the segments of a wire buffer; a multiple of 4."""
    columns: int = 3 * BLOCK
    """Width of the values as a matrix. With the default, the rows of codes and scales are only 4-byte aligned."""
    is_special: bool = False
    """Whether it has NaN, infinity or subnormals, in which real GPUs are most likely to differ from the reference."""

    def place(self, tensor: torch.Tensor, device: torch.device, *, is_wire: bool = False) -> torch.Tensor:
        """Return a copy of a vector or matrix on the device, with this case's shift and, for a wire, its gap."""
        shift = self.shift * (1 if tensor.is_floating_point() else 4)
        *rows, width = tensor.shape
        distance = width + (self.gap if is_wire else 0)
        buffer = torch.full((shift + tensor.numel() // width * distance,), FILLER, dtype=tensor.dtype, device=device)
        return buffer[shift:].view(*rows, distance)[..., :width].copy_(tensor)


def hard_cases(format: BlockFormat) -> list[QuantizationCase]:
    """Return the cases that every kernel must get right."""
    special = special_blocks(torch.float32)
    many = 100 * BLOCK
    return [
        QuantizationCase(name="empty segments", values=spread(1, seed=1), segments=3),
        QuantizationCase(name="a partial block", values=spread(2 * BLOCK - 1, seed=2)),
        QuantizationCase(name="partial segments", values=spread(1031, seed=3), segments=3, gap=16),
        QuantizationCase(name="special values", values=special, is_special=True),
        QuantizationCase(name="misaligned special values", values=special, segments=2, shift=1, is_special=True),
        QuantizationCase(name="every code and tie", values=with_scale(codes_and_ties(format), format.max)),
        QuantizationCase(name="several workgroups", values=spread(many, seed=4), segments=2),
        QuantizationCase(
            name="misaligned segments with gaps", values=spread(many + 5, seed=5), segments=7, shift=3, gap=20
        ),
    ]


def special_blocks(dtype: torch.dtype) -> torch.Tensor:
    """Return a flat tensor: each special block followed by a plain one, which it must leave alone."""
    blocks = []
    for values in SPECIAL.values():
        blocks += [F.pad(torch.tensor(values), (0, BLOCK - len(values))), torch.linspace(-1, 1, BLOCK)]
    return torch.cat(blocks).to(dtype)


def spread(numel: int, seed: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Return values whose size differs from block to block and within each, from 2^-36 to 2^20."""
    random = torch.Generator().manual_seed(seed)
    blocks = -(-numel // BLOCK)
    values = torch.randn(blocks, BLOCK, generator=random)
    values *= torch.exp2(torch.randint(-20, 20, (blocks, 1), generator=random))
    values *= torch.exp2(torch.randint(-14, 1, values.shape, generator=random))
    return values.flatten()[:numel].to(dtype)


def codes_and_ties(format: BlockFormat) -> torch.Tensor:
    """Return the value of every code, the values midway between two codes, and their neighbours on both sides."""
    grid = reference.decode(torch.arange(256).to(torch.uint8), format)
    grid = grid[grid.abs() <= format.max].sort().values
    ties = (grid[1:] + grid[:-1]) / 2
    return torch.cat([grid, ties, *(ties.nextafter(torch.tensor(limit)) for limit in (torch.inf, -torch.inf))])


def with_scale(values: torch.Tensor, largest: float) -> torch.Tensor:
    """Return the values, 127 a block, each block led by an element that sets its scale."""
    rows = F.pad(values, (0, -len(values) % (BLOCK - 1))).view(-1, BLOCK - 1)
    return torch.cat([torch.full((len(rows), 1), largest), rows], dim=1).flatten()
