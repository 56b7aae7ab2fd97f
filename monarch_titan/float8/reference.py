"""The operations in plain torch: what they mean. Every other implementation gives the same bytes.

Slow, and short enough to check by reading. Arguments are taken for valid; ``ops`` checks them. All arithmetic is fp32,
rounded after each step and never fused, so that it can be repeated to the bit anywhere.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F

from monarch_titan.float8.format import BLOCK, BLOCK_BYTES, SMALLEST_SCALE, Format, Layout

NEGATIVE_ZERO = 0x80
"""In OCP; in FNUZ the same byte is NaN, and among integers -128, which no value is rounded to."""


def encode(values: torch.Tensor, format: Format) -> torch.Tensor:
    """Codes, uint8, of fp32 values within the element's range: rounded to nearest, ties to even."""
    if format.element == "int8":
        return values.round().to(torch.int8).view(torch.uint8)
    codes = values.to(torch.float8_e4m3fn).view(torch.uint8)
    return codes.masked_fill(codes == NEGATIVE_ZERO, 0)


def decode(codes: torch.Tensor, format: Format) -> torch.Tensor:
    """The fp32 values of codes."""
    return codes.view(torch.int8 if format.element == "int8" else torch.float8_e4m3fn).float()


def quantize_blocks(values: torch.Tensor, format: Format) -> tuple[torch.Tensor, torch.Tensor]:
    """Codes, uint8 (blocks, 128), and scales, fp32 (blocks,), of fp32 values (blocks, 128)."""
    amax = values.abs().amax(dim=1)
    finite = amax.isfinite()
    # By a tensor: torch may replace the division by a number with a multiplication, which rounds differently.
    scales = (amax / torch.full_like(amax, format.max)).clamp(min=SMALLEST_SCALE)
    scales = scales.where(amax > 0, 1.0).where(finite, torch.nan)
    scaled = (values * (torch.ones_like(scales) / scales).unsqueeze(1)).clamp(-format.max, format.max)
    return encode(scaled.where(finite.unsqueeze(1), 0.0), format), scales


def dequantize_blocks(codes: torch.Tensor, scales: torch.Tensor, format: Format) -> torch.Tensor:
    """Values, fp32 (blocks, 128); all NaN in a block whose scale is NaN."""
    return decode(codes, format) * scales.unsqueeze(1)


def bytes_to_scales(raw: torch.Tensor) -> torch.Tensor:
    """Reinterpret uint8 (blocks, 4) as fp32 (blocks,)."""
    return raw.clone().view(torch.float32).flatten()  # copied because raw may be unaligned


def write_segments(codes: torch.Tensor, scales: torch.Tensor, segments: int, format: Format) -> torch.Tensor:
    """A wire buffer, uint8 (segments, stride), of the blocks of all segments in order."""
    blocks = len(codes) // segments
    parts = [codes.view(segments, -1), scales.view(torch.uint8).reshape(segments, -1)]
    used = blocks * BLOCK_BYTES
    return F.pad(torch.cat(parts, dim=1), (0, format.stride(blocks) - used))


def read_segments(wire: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The inverse of :func:`write_segments`."""
    blocks = wire.shape[1] // BLOCK_BYTES
    scales = wire[:, blocks * BLOCK : blocks * BLOCK_BYTES]
    codes = wire[:, : blocks * BLOCK].reshape(-1, BLOCK)
    return codes, bytes_to_scales(scales.reshape(len(codes), 4))


def split(flat: torch.Tensor, layout: Layout) -> torch.Tensor:
    """fp32 values (blocks, 128) of all segments, with zeros where the layout has no element."""
    rows = F.pad(flat.float(), (0, layout.segments * layout.segment - layout.numel))
    rows = rows.view(layout.segments, layout.segment)
    return F.pad(rows, (0, layout.blocks * BLOCK - layout.segment)).view(-1, BLOCK)


def join(blocks: torch.Tensor, layout: Layout) -> torch.Tensor:
    """The inverse of :func:`split`: fp32 (numel,)."""
    rows = blocks.view(layout.segments, layout.blocks * BLOCK)[:, : layout.segment]
    return rows.reshape(-1)[: layout.numel]


def quantize_pack(x: torch.Tensor, segments: int, format: Format) -> torch.Tensor:
    """A wire buffer, uint8 (segments, stride), of a tensor of any shape."""
    layout = Layout(format=format, numel=x.numel(), segments=segments)
    return write_segments(*quantize_blocks(split(x.flatten(), layout), format), segments, format)


def quantize_pack_ef(x: torch.Tensor, residual: torch.Tensor, segments: int, format: Format) -> torch.Tensor:
    """The same with error feedback: of ``x + residual``; what the wire does not hold of it becomes the residual.

    The residual of a block that is not finite becomes 0: nobody knows what was lost, and the block itself is poison.
    """
    layout = Layout(format=format, numel=x.numel(), segments=segments)
    wanted = split(x.flatten().float() + residual.flatten(), layout)
    codes, scales = quantize_blocks(wanted, format)
    lost = (wanted - dequantize_blocks(codes, scales, format)).where(scales.isfinite().unsqueeze(1), 0.0)
    residual.copy_(join(lost, layout).view_as(residual))
    return write_segments(codes, scales, segments, format)


def reduce_segments(wire: torch.Tensor, numel: int, format: Format) -> torch.Tensor:
    """The sum, fp32 (numel,), of one segment from each rank, uint8 (ranks, stride), added in the order of ranks."""
    return reduce_blocks(wire, format).flatten()[:numel]


def reduce_requant(wire: torch.Tensor, format: Format) -> torch.Tensor:
    """The same sum as a segment again, uint8 (stride,)."""
    return write_segments(*quantize_blocks(reduce_blocks(wire, format), format), 1, format).flatten()


def reduce_blocks(wire: torch.Tensor, format: Format) -> torch.Tensor:
    """The sum as blocks, fp32 (blocks, 128)."""
    total = torch.zeros(wire.shape[1] // BLOCK_BYTES, BLOCK, device=wire.device)
    for segment in wire:
        total = total + dequantize_blocks(*read_segments(segment.unsqueeze(0)), format)
    return total


def unpack(wire: torch.Tensor, numel: int, dtype: torch.dtype, format: Format) -> torch.Tensor:
    """The flat tensor, fp32 or bf16 (numel,), of a wire buffer."""
    layout = Layout(format=format, numel=numel, segments=len(wire))
    return join(dequantize_blocks(*read_segments(wire), format), layout).to(dtype)


def quantize_rows(x: torch.Tensor, format: Format) -> torch.Tensor:
    """Rows, uint8 (rows, columns + columns / 32): each its codes, then its fp32 scales."""
    rows, columns = x.shape
    codes, scales = quantize_blocks(x.float().reshape(-1, BLOCK), format)
    parts = [codes.view(rows, columns), scales.view(torch.uint8).reshape(rows, columns // 32)]
    return torch.cat(parts, dim=1)


def dequantize_rows(raw: torch.Tensor, dtype: torch.dtype, format: Format) -> torch.Tensor:
    """The inverse: (rows, columns), fp32 or bf16."""
    rows, columns = raw.shape[0], raw.shape[1] // 33 * 32
    scales = bytes_to_scales(raw[:, columns:].reshape(-1, 4))
    values = dequantize_blocks(raw[:, :columns].reshape(-1, BLOCK), scales, format)
    return values.view(rows, columns).to(dtype)
