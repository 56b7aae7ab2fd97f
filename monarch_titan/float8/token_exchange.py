"""Rows to other ranks in FP8, each quantized alone, so that it can go to any of them."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed import ProcessGroup

from monarch_titan import upstream
from monarch_titan.float8 import ops
from monarch_titan.float8.counters import counter


class _Exchange(torch.autograd.Function):
    """Rows to other ranks in FP8, and their gradients back as they are."""

    @staticmethod
    def forward(
        ctx: Any, rows: torch.Tensor, group: ProcessGroup, sizes: list[int], given: list[int], element: str
    ) -> torch.Tensor:
        ctx.way_back = group, given, sizes
        received = upstream.all_to_all_rows(ops.quantize_rows(rows, element), sizes, given, group)
        return ops.dequantize_rows(received, rows.dtype, element)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, None, None, None, None]:
        group, given, sizes = ctx.way_back
        return upstream.all_to_all_rows(grads[0].contiguous(), given, sizes, group), None, None, None, None


def exchange(
    rows: torch.Tensor, group: ProcessGroup, output_sizes: list[int], input_sizes: list[int], *, element: str = "e4m3"
) -> torch.Tensor:
    """The rows that other ranks sent here, float32 or bfloat16 (sum of ``output_sizes``, columns), rank by rank.

    Differentiable in ``rows``, (sum of ``input_sizes``, columns), of which each rank gets its number. Raises ValueError
    unless 128 divides the columns.
    """
    if torch.compiler.is_compiling():
        return _Exchange.apply(rows, group, output_sizes, input_sizes, element)
    count = counter("dispatch")
    with count.timed(rows.device):
        received = _Exchange.apply(rows, group, output_sizes, input_sizes, element)
    if not upstream.in_backward():  # where checkpointed layers run again, mostly with what they received before
        sent, columns = sum(input_sizes) - input_sizes[group.rank()], rows.shape[1]
        count.add(sent * (columns + columns // 32), sent * columns * rows.itemsize)
    return received
