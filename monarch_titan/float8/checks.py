"""Argument checks for the FP8 operations. Each raises a ValueError that names the bad argument."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from monarch_titan.float8.format import BLOCK, BLOCK_BYTES, BlockFormat, SegmentLayout

FLOATS = (torch.float32, torch.bfloat16)

DEVICES = ["cpu", "cuda"]
"""Device types that the operations support."""


def check_dtype(name: str, tensor: torch.Tensor, dtypes: Sequence[torch.dtype]) -> None:
    if tensor.dtype not in dtypes:
        raise ValueError(f"{name} must be {' or '.join(map(dtype_name, dtypes))}, got {dtype_name(tensor.dtype)}.")


def check_out(out: torch.Tensor, shape: Sequence[int], dtypes: Sequence[torch.dtype]) -> None:
    check_dtype("out", out, dtypes)
    if out.shape != tuple(shape):
        raise ValueError(f"out must have the shape {tuple(shape)}, got {tuple(out.shape)}.")


def check_output(dtype: torch.dtype) -> None:
    if dtype not in FLOATS:
        raise ValueError(f"dtype must be {' or '.join(map(dtype_name, FLOATS))}, got {dtype_name(dtype)}.")


def check_devices(tensors: Mapping[str, torch.Tensor]) -> torch.device:
    """Return the common device of the named tensors: a CPU or a GPU (``cuda``, under ROCm too)."""
    (first, tensor), *others = tensors.items()
    device = tensor.device
    if device.type not in DEVICES:
        raise ValueError(f"{first} must be on a CPU, or a CUDA or ROCm GPU, got {device}.")
    for name, other in others:
        if other.device != device:
            raise ValueError(f"{name} must be on the device of {first}, {device}, got {other.device}.")
    return device


def check_segments(segments: int) -> None:
    if segments < 1:
        raise ValueError(f"segments must be at least 1, got {segments}.")


def check_wire(wire: torch.Tensor, layout: SegmentLayout, rows: str) -> None:
    check_dtype("wire", wire, (torch.uint8,))
    if wire.ndim != 2 or wire.shape[0] < 1 or wire.shape[1] != layout.stride:
        wanted = f"({rows}, {layout.stride}) for {layout.segment} elements per segment"
        raise ValueError(f"wire must have the shape {wanted}, got {tuple(wire.shape)}.")


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


# One check per operation, for real and fake tensors. Each returns the format or layout that the arguments imply.


def quantize_pack(x: torch.Tensor, segments: int, element: str) -> BlockFormat:
    check_dtype("x", x, FLOATS)
    check_segments(segments)
    return BlockFormat(element=element)


def quantize_pack_ef(x: torch.Tensor, residual: torch.Tensor, segments: int, element: str) -> BlockFormat:
    check_dtype("residual", residual, FLOATS[:1])
    if residual.shape != x.shape:
        raise ValueError(f"residual must have the shape of x, {tuple(x.shape)}, got {tuple(residual.shape)}.")
    return quantize_pack(x, segments, element)


def reduce_segments(wire: torch.Tensor, numel: int, element: str) -> SegmentLayout:
    layout = SegmentLayout(format=BlockFormat(element=element), numel=numel)
    check_wire(wire, layout, "ranks")
    return layout


def reduce_requant(wire: torch.Tensor, element: str) -> BlockFormat:
    format = BlockFormat(element=element)
    check_dtype("wire", wire, (torch.uint8,))
    if wire.ndim != 2 or format.blocks(wire.shape[1]) is None:
        wanted = f"(ranks, stride), where a stride of whole blocks of {BLOCK_BYTES} bytes is padded to 16"
        raise ValueError(f"wire must have the shape {wanted}, got {tuple(wire.shape)}.")
    return format


def unpack(wire: torch.Tensor, numel: int, dtype: torch.dtype, element: str) -> SegmentLayout:
    check_output(dtype)
    segments = wire.shape[0] if wire.ndim else 0
    layout = SegmentLayout(format=BlockFormat(element=element), numel=numel, segments=max(segments, 1))
    check_wire(wire, layout, "segments")
    return layout


def quantize_rows(x: torch.Tensor, element: str) -> BlockFormat:
    check_dtype("x", x, FLOATS)
    if x.ndim != 2 or x.shape[1] % BLOCK:
        raise ValueError(f"x must have the shape (rows, a multiple of {BLOCK}), got {tuple(x.shape)}.")
    return BlockFormat(element=element)


def dequantize_rows(rows: torch.Tensor, dtype: torch.dtype, element: str) -> BlockFormat:
    check_output(dtype)
    check_dtype("rows", rows, (torch.uint8,))
    if rows.ndim != 2 or rows.shape[1] % BLOCK_BYTES:
        raise ValueError(f"rows must have the shape (rows, a multiple of {BLOCK_BYTES}), got {tuple(rows.shape)}.")
    return BlockFormat(element=element)
