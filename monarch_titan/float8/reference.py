"""The FP8 operations in plain torch. Every other implementation must produce the same bytes.

This code is slow, but short enough to verify by reading. ``ops`` checks the arguments. All arithmetic is fp32, rounded
after each step and never fused, so that it is bitwise reproducible on any device.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F

from monarch_titan.float8.format import BLOCK, BLOCK_BYTES, SMALLEST_SCALE, BlockFormat, SegmentLayout

DTYPES = {"e4m3": torch.float8_e4m3fn, "int8": torch.int8}

NEGATIVE_ZERO = 0x80
"""OCP's negative zero. The same byte is NaN in FNUZ and -128 in int8; it never appears on the wire."""


def encode(values: torch.Tensor, format: BlockFormat) -> torch.Tensor:
    """Round fp32 values within the element's range to uint8 codes: to nearest, ties to even."""
    if format.element == "int8":
        return values.round().to(torch.int8).view(torch.uint8)
    codes = values.to(DTYPES[format.element]).view(torch.uint8)
    return codes.masked_fill(codes == NEGATIVE_ZERO, 0)


def decode(codes: torch.Tensor, format: BlockFormat) -> torch.Tensor:
    """Convert codes to fp32."""
    return codes.view(DTYPES[format.element]).float()


def quantize_blocks(values: torch.Tensor, format: BlockFormat) -> tuple[torch.Tensor, torch.Tensor]:
    """Quantize fp32 (blocks, 128) into codes, uint8 (blocks, 128), and scales, fp32 (blocks,)."""
    amax = values.abs().amax(dim=1)
    finite = amax.isfinite()
    # Divide by a tensor: torch may turn division by a scalar into a multiplication, which rounds differently.
    scales = (amax / torch.full_like(amax, format.max)).clamp(min=SMALLEST_SCALE)
    scales = scales.where(amax > 0, 1.0).where(finite, torch.nan)
    scaled = (values * (torch.ones_like(scales) / scales).unsqueeze(1)).clamp(-format.max, format.max)
    return encode(scaled.where(finite.unsqueeze(1), 0.0), format), scales


def dequantize_blocks(codes: torch.Tensor, scales: torch.Tensor, format: BlockFormat) -> torch.Tensor:
    """Dequantize to fp32 (blocks, 128). A NaN scale makes the whole block NaN."""
    return decode(codes, format) * scales.unsqueeze(1)


def bytes_to_scales(raw: torch.Tensor) -> torch.Tensor:
    """Reinterpret uint8 (blocks, 4) as fp32 (blocks,)."""
    return raw.clone().view(torch.float32).flatten()  # copied because raw may be unaligned


def write_segments(codes: torch.Tensor, scales: torch.Tensor, segments: int, format: BlockFormat) -> torch.Tensor:
    """Lay out the blocks of all segments as a wire buffer, uint8 (segments, stride)."""
    blocks = len(codes) // segments
    sections = [codes.view(segments, -1), scales.view(torch.uint8).reshape(segments, -1)]
    used = blocks * BLOCK_BYTES
    return F.pad(torch.cat(sections, dim=1), (0, format.stride(blocks) - used))


def read_segments(wire: torch.Tensor, format: BlockFormat) -> tuple[torch.Tensor, torch.Tensor]:
    """Invert :func:`write_segments`."""
    blocks = wire.shape[1] // BLOCK_BYTES
    scales = wire[:, blocks * BLOCK : blocks * BLOCK_BYTES]
    codes = wire[:, : blocks * BLOCK].reshape(-1, BLOCK)
    return codes, bytes_to_scales(scales.reshape(len(codes), BLOCK_BYTES - BLOCK))


def split(flat: torch.Tensor, layout: SegmentLayout) -> torch.Tensor:
    """Split a flat tensor into the zero-padded blocks of all segments, fp32 (blocks, 128)."""
    rows = F.pad(flat.float(), (0, layout.segments * layout.segment - layout.numel))
    rows = rows.view(layout.segments, layout.segment)
    return F.pad(rows, (0, layout.blocks * BLOCK - layout.segment)).view(-1, BLOCK)


def join(blocks: torch.Tensor, layout: SegmentLayout) -> torch.Tensor:
    """Invert :func:`split`: fp32 (numel,)."""
    rows = blocks.view(layout.segments, layout.blocks * BLOCK)[:, : layout.segment]
    return rows.reshape(-1)[: layout.numel]


def quantize_pack(x: torch.Tensor, segments: int, format: BlockFormat) -> torch.Tensor:
    """Quantize a tensor of any shape into a wire buffer, uint8 (segments, stride)."""
    layout = SegmentLayout(format=format, numel=x.numel(), segments=segments)
    return write_segments(*quantize_blocks(split(x.flatten(), layout), format), segments, format)


def quantize_pack_ef(x: torch.Tensor, residual: torch.Tensor, segments: int, format: BlockFormat) -> torch.Tensor:
    """Quantize ``x + residual`` and store the rounding error in ``residual``.

    The residual of a non-finite block becomes 0: its error is undefined, and the block already decodes as NaN.
    """
    layout = SegmentLayout(format=format, numel=x.numel(), segments=segments)
    target = split(x.flatten().float() + residual.flatten(), layout)
    codes, scales = quantize_blocks(target, format)
    error = (target - dequantize_blocks(codes, scales, format)).where(scales.isfinite().unsqueeze(1), 0.0)
    residual.copy_(join(error, layout).view_as(residual))
    return write_segments(codes, scales, segments, format)


def reduce_segments(wire: torch.Tensor, numel: int, format: BlockFormat) -> torch.Tensor:
    """Sum one segment per rank, uint8 (ranks, stride), in rank order into fp32 (numel,)."""
    return reduce_blocks(wire, format).flatten()[:numel]


def reduce_requant(wire: torch.Tensor, format: BlockFormat) -> torch.Tensor:
    """Sum one segment per rank and quantize the result into a segment, uint8 (stride,)."""
    return write_segments(*quantize_blocks(reduce_blocks(wire, format), format), 1, format).flatten()


def reduce_blocks(wire: torch.Tensor, format: BlockFormat) -> torch.Tensor:
    """Sum one segment per rank into fp32 (blocks, 128)."""
    total = torch.zeros(wire.shape[1] // BLOCK_BYTES, BLOCK, device=wire.device)
    for segment in wire:
        total = total + dequantize_blocks(*read_segments(segment.unsqueeze(0), format), format)
    return total


def unpack(wire: torch.Tensor, numel: int, dtype: torch.dtype, format: BlockFormat) -> torch.Tensor:
    """Dequantize a wire buffer into fp32 or bf16 (numel,)."""
    layout = SegmentLayout(format=format, numel=numel, segments=len(wire))
    return join(dequantize_blocks(*read_segments(wire, format), format), layout).to(dtype)


def quantize_rows(x: torch.Tensor, format: BlockFormat) -> torch.Tensor:
    """Quantize a matrix into uint8 (rows, columns + columns / 32): each row's codes, then its fp32 scales."""
    rows, columns = x.shape
    codes, scales = quantize_blocks(x.float().reshape(-1, BLOCK), format)
    sections = [codes.view(rows, columns), scales.view(torch.uint8).reshape(rows, columns // 32)]
    return torch.cat(sections, dim=1)


def dequantize_rows(raw: torch.Tensor, dtype: torch.dtype, format: BlockFormat) -> torch.Tensor:
    """Invert :func:`quantize_rows`: fp32 or bf16 (rows, columns)."""
    rows = raw.shape[0]
    columns = raw.shape[1] // 33 * 32
    scales = bytes_to_scales(raw[:, columns:].reshape(-1, 4))
    values = dequantize_blocks(raw[:, :columns].reshape(-1, BLOCK), scales, format)
    return values.view(rows, columns).to(dtype)
