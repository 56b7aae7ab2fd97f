"""Operations that programs for version 0.1.0 may call. Training does not use them, so they are in plain torch."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch
import torch.nn.functional as F

from monarch_titan.float8 import checks, reference
from monarch_titan.float8.format import BLOCK, Format, Layout, flat_numel, round_up


def _layout(
    global_params: Sequence[torch.Tensor], local_params: Sequence[torch.Tensor], segments: int, format: Format
) -> Layout:
    checks.check_segments(segments)
    for index, pair in enumerate(itertools.zip_longest(global_params, local_params)):
        if any(each is None for each in pair) or pair[0].shape != pair[1].shape:
            raise ValueError(f"local_params must have the shapes of global_params, got another at index {index}.")
        checks.check_dtype(f"global_params[{index}]", pair[0], checks.FLOATS)
        checks.check_dtype(f"local_params[{index}]", pair[1], (pair[0].dtype,))
    return Layout(
        format=format, numel=flat_numel([each.numel() for each in global_params], segments), segments=segments
    )


@torch.library.custom_op("monarch_titan::pseudograd_pack", mutates_args=("residual",))
def pseudograd_pack(
    global_params: Sequence[torch.Tensor],
    local_params: Sequence[torch.Tensor],
    residual: torch.Tensor | None = None,
    segments: int = 1,
    element: str = "e4m3",
    scale: str = "fp32",
) -> torch.Tensor:
    """Quantize global minus local parameters into one wire buffer, uint8 (segments, stride).

    Each parameter begins a block, at ``format.offsets``. ``residual`` is float32 (``format.flat_numel``,).
    """
    layout = _layout(global_params, local_params, segments, Format(element=element, scale=scale))
    differences = [(old.float() - new.float()).flatten() for old, new in zip(global_params, local_params, strict=True)]
    padded = [F.pad(each, (0, round_up(len(each), BLOCK) - len(each))) for each in differences]
    flat = torch.cat(padded) if padded else torch.zeros(0)
    flat = F.pad(flat, (0, layout.numel - len(flat)))
    if residual is None:
        return reference.quantize_pack(flat, segments, layout.format)
    checks.quantize_pack_ef(flat, residual, segments, element, scale)
    return reference.quantize_pack_ef(flat, residual, segments, layout.format)


@pseudograd_pack.register_fake
def _(
    global_params: Sequence[torch.Tensor],
    local_params: Sequence[torch.Tensor],
    residual: torch.Tensor | None = None,
    segments: int = 1,
    element: str = "e4m3",
    scale: str = "fp32",
) -> torch.Tensor:
    layout = _layout(global_params, local_params, segments, Format(element=element, scale=scale))
    return (global_params[0] if global_params else torch.empty(0)).new_empty(layout.shape, dtype=torch.uint8)


@torch.library.custom_op("monarch_titan::pseudograd_pack_out", mutates_args=("residual", "out"))
def pseudograd_pack_out(
    global_params: Sequence[torch.Tensor],
    local_params: Sequence[torch.Tensor],
    residual: torch.Tensor | None,
    out: torch.Tensor,
    segments: int = 1,
    element: str = "e4m3",
    scale: str = "fp32",
) -> None:
    """Run :func:`pseudograd_pack` into a wire buffer."""
    layout = _layout(global_params, local_params, segments, Format(element=element, scale=scale))
    checks.check_out(out, layout.shape, (torch.uint8,))
    out.copy_(pseudograd_pack(global_params, local_params, residual, segments, element, scale))


@torch.library.custom_op("monarch_titan::quantize_rows_out", mutates_args=("out",))
def quantize_rows_out(x: torch.Tensor, out: torch.Tensor, element: str = "e4m3") -> None:
    """Run ``quantize_rows`` into uint8 (rows, columns + columns / 32)."""
    rows = reference.quantize_rows(x, checks.quantize_rows(x, element))
    checks.check_out(out, rows.shape, (torch.uint8,))
    out.copy_(rows)


@torch.library.custom_op("monarch_titan::dequantize_rows_out", mutates_args=("out",))
def dequantize_rows_out(rows: torch.Tensor, out: torch.Tensor, element: str = "e4m3") -> None:
    """Run ``dequantize_rows`` into float32 or bfloat16 (rows, columns)."""
    checks.check_dtype("out", out, checks.FLOATS)
    values = reference.dequantize_rows(rows, out.dtype, checks.dequantize_rows(rows, out.dtype, element))
    checks.check_out(out, values.shape, checks.FLOATS)
    out.copy_(values)


@pseudograd_pack_out.register_fake
@quantize_rows_out.register_fake
@dequantize_rows_out.register_fake
def _(*args: object, **kwargs: object) -> None:
    """Return nothing: the ``_out`` forms have no result."""
