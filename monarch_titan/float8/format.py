"""The FP8 wire format, which is identical on every device.

A tensor is sent as segments, one per receiver. Each holds whole blocks of 128 elements, in three sections::

    codes:  128 bytes per block, OCP e4m3 or int8; never NaN, negative zero or -128
    scales: one little-endian fp32 per block; value = code * scale
    zeros:  padding to a multiple of 16 bytes

Codes are contiguous, not interleaved with scales, so that every device can read them 16 bytes at a time. A block with a
non-finite value has a NaN scale and zero codes: it decodes as all NaN, and other blocks are unaffected.

AMD's gfx942 (MI300X, MI325X) converts only to the FNUZ variant, in which every code has half its OCP value. Converting
half of each value therefore gives the OCP byte. int8 needs no conversion instruction.
"""

from __future__ import annotations

from dataclasses import dataclass

BLOCK = 128
"""Elements that share a scale."""

ALIGNMENT = 16
"""Alignment of every segment, in bytes."""

ELEMENTS = {"e4m3": 448.0, "int8": 127.0}
"""Largest value of each element type."""

BLOCK_BYTES = BLOCK + 4
"""Size of a block on the wire: its codes and its fp32 scale."""

SMALLEST_SCALE = 2.0**-126
"""The smallest fp32 that is not subnormal, so that its inverse is finite."""


@dataclass(kw_only=True, slots=True, frozen=True)
class BlockFormat:
    """The encoding of a block."""

    element: str = "e4m3"
    """``e4m3`` has 3 mantissa bits. ``int8`` has uniform steps: it is more accurate for values of similar magnitude,
    but flushes values below 1/254 of the block's maximum to zero, and values within a rounding step of the fp32 limit
    may decode as infinity."""

    def __post_init__(self) -> None:
        if self.element not in ELEMENTS:
            raise ValueError(f"element must be one of {', '.join(ELEMENTS)}, got {self.element!r}.")

    @property
    def max(self) -> float:
        return ELEMENTS[self.element]

    def stride(self, blocks: int) -> int:
        """Return the size in bytes of a segment with ``blocks`` blocks."""
        return round_up(blocks * BLOCK_BYTES, ALIGNMENT)

    def blocks(self, stride: int) -> int | None:
        """Return the number of blocks in a segment of ``stride`` bytes, or None if no segment has that size."""
        blocks = stride // BLOCK_BYTES
        return blocks if self.stride(blocks) == stride else None


@dataclass(kw_only=True, slots=True, frozen=True)
class SegmentLayout:
    """The division of a flat tensor into segments.

    Segment w holds up to ``segment`` elements, starting at ``w * segment``. Partial blocks and segments are padded with
    zeros.
    """

    format: BlockFormat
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
        """Elements per segment."""
        return -(-self.numel // self.segments)

    @property
    def blocks(self) -> int:
        """Blocks per segment."""
        return -(-self.segment // BLOCK)

    @property
    def stride(self) -> int:
        """Bytes per segment."""
        return self.format.stride(self.blocks)

    @property
    def shape(self) -> tuple[int, int]:
        """Shape of the uint8 wire buffer."""
        return self.segments, self.stride


def round_up(number: int, multiple: int) -> int:
    return -(-number // multiple) * multiple
