"""FP8 all-to-all of tokens. Each row is quantized separately, so that it can be routed to any rank."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed import ProcessGroup

from monarch_titan import upstream
from monarch_titan.float8 import ops
from monarch_titan.float8.counters import counter


class _Exchange(torch.autograd.Function):
    """All-to-all that sends rows in FP8 and their gradients unquantized."""

    @staticmethod
    def forward(
        ctx: Any, rows: torch.Tensor, group: ProcessGroup, output_sizes: list[int], input_sizes: list[int], element: str
    ) -> torch.Tensor:
        ctx.routing = group, input_sizes, output_sizes
        received = upstream.all_to_all_rows(ops.quantize_rows(rows, element), output_sizes, input_sizes, group)
        return ops.dequantize_rows(received, rows.dtype, element)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, None, None, None, None]:
        group, input_sizes, output_sizes = ctx.routing
        return upstream.all_to_all_rows(grads[0].contiguous(), input_sizes, output_sizes, group), None, None, None, None


def exchange(
    rows: torch.Tensor, group: ProcessGroup, output_sizes: list[int], input_sizes: list[int], *, element: str = "e4m3"
) -> torch.Tensor:
    """Exchange rows and return the received ones in rank order, (sum of ``output_sizes``, columns).

    Differentiable in ``rows``: float32 or bfloat16 (sum of ``input_sizes``, columns). Rank r gets ``input_sizes[r]`` of
    them. Raises ValueError unless the number of columns is a multiple of 128.
    """
    if torch.compiler.is_compiling():
        return _Exchange.apply(rows, group, output_sizes, input_sizes, element)
    count = counter("dispatch")
    with count.timed(rows.device):
        received = _Exchange.apply(rows, group, output_sizes, input_sizes, element)
    if not upstream.in_backward():  # recomputed layers mostly reuse the rows they received in the forward pass
        sent = sum(input_sizes) - input_sizes[group.rank()]
        columns = rows.shape[1]
        count.add(sent * (columns + columns // 32), sent * columns * rows.itemsize)
    return received
