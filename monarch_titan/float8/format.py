"""What FP8 bytes look like on a wire, the same on every device.

A tensor travels as segments, one a receiver. Each holds whole blocks of 128 elements, in three parts::

    codes:  128 bytes a block, OCP e4m3 or e5m2, or int8; never a NaN, an infinity, the negative zero or -128
    scales: one a block, what its codes are multiplied with: fp32 little-endian, or ue8m0, a power of two's exponent
    zeros:  up to the next 16 bytes

Codes lie together, not beside their scales, so that every device reads them 16 bytes at a time. A block with a value
that is not finite has the scale NaN and codes of zero: the poison reaches whoever reads the block, and no other block.

AMD's gfx942 (MI300X, MI325X) converts only to the FNUZ flavour, where every code means half as much: it converts half
of a value to the same byte, so the wire holds OCP bytes there too. Integers need no such instruction.
"""

from __future__ import annotations

from dataclasses import dataclass

BLOCK = 128
"""Elements that share a scale."""

ALIGNMENT = 16
"""Bytes: every segment starts at a multiple of it."""

ELEMENTS = {"e4m3": 448.0, "int8": 127.0}
"""The largest value of each."""

BLOCK_BYTES = BLOCK + 4
"""Size of a block on the wire: its codes and its fp32 scale."""

SMALLEST_SCALE = 2.0**-126
"""The smallest fp32 that is not subnormal, so that its inverse is finite."""


@dataclass(kw_only=True, slots=True, frozen=True)
class Format:
    """How a block is written."""

    element: str = "e4m3"
    """``e4m3``, 3 bits of mantissa; ``e5m2``, 2 bits and more range; ``int8``, even steps, which lose less of a block
    whose values are of about one size and all of what is a 255th of its largest."""

    def __post_init__(self) -> None:
        if self.element not in ELEMENTS:
            raise ValueError(f"element must be one of {', '.join(ELEMENTS)}, got {self.element!r}.")

    @property
    def max(self) -> float:
        return ELEMENTS[self.element]

    def stride(self, blocks: int) -> int:
        """Bytes of a segment of so many blocks."""
        return round_up(blocks * BLOCK_BYTES, ALIGNMENT)

    def blocks(self, stride: int) -> int | None:
        """Blocks of a segment of so many bytes, or None where no segment has that size."""
        blocks = stride // BLOCK_BYTES
        return blocks if self.stride(blocks) == stride else None


@dataclass(kw_only=True, slots=True, frozen=True)
class Layout:
    """Where the elements of a flat tensor lie on the wire.

    Segment w holds the elements from ``w * segment`` on, ``segment`` of them or what is left; the rest of its last
    block, and of the last segments where the division does not work out, is zeros.
    """

    format: Format
    numel: int
    """Elements of the whole tensor."""
    segments: int = 1

    def __post_init__(self) -> None:
        if self.segments < 1:
            raise ValueError(f"segments must be at least 1, got {self.segments}.")
        if self.numel < 0:
            raise ValueError(f"numel must not be negative, got {self.numel}.")

    @property
    def segment(self) -> int:
        """Elements a segment."""
        return -(-self.numel // self.segments)

    @property
    def blocks(self) -> int:
        """Blocks a segment."""
        return -(-self.segment // BLOCK)

    @property
    def stride(self) -> int:
        """Bytes a segment."""
        return self.format.stride(self.blocks)

    @property
    def shape(self) -> tuple[int, int]:
        """Of the wire buffer, uint8."""
        return self.segments, self.stride


def round_up(number: int, multiple: int) -> int:
    return -(-number // multiple) * multiple
