"""Sums with one byte a number, ours and TorchFT's, of the same tensors: how exact they are and how many bytes.

TorchFT's is written for GPUs. Here its three kernels run in Triton's interpreter, one rank after the other, and what
its all-to-all and its all-gather would bring is copied; nothing is timed. Without a GPU it would round to 8-bit
integers, so its choice of FP8 is made for it in the columns that say e4m3; and where the interpreter cuts digits off,
it is made to round to the nearest, as GPUs do. Prints a table in Markdown.
"""

from __future__ import annotations

import os

os.environ["TRITON_INTERPRET"] = "1"  # read when Triton is imported

import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
import triton.language as tl
from torch.distributed import ReduceOp
from torchft import quantization
from triton.runtime import interpreter

from monarch_titan.float8 import collectives
from monarch_titan.float8.format import Format
from tests.bench.common import Tables
from tests.simulators.wires import Hub, together

RANKS = 4
SHAPES: dict[str, list[tuple[int, ...]]] = {
    "a matrix, 64 x 2,048": [(64, 2048)],
    "of few columns, 512 x 16": [(512, 16)],
    "of 3 rows, 3 x 2,048": [(3, 2048)],
    "a flat buffer, 512": [(512,)],
    "experts, 4 x 32 x 64": [(4, 32, 64)],
    "a scalar": [()],
    "a matrix and a bias": [(64, 256), (64,)],
}


def gaussian(numel: int, seed: int) -> torch.Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def heavy_tailed(numel: int, seed: int) -> torch.Tensor:
    """Student's t with 2 degrees of freedom."""
    normal = torch.randn(3, numel, generator=torch.Generator().manual_seed(seed))
    return normal[0] / (normal[1:].square().sum(0) / 2).sqrt()


def _convert_as_gpus_do(convert: Callable[..., Any]) -> Callable[..., Any]:
    def nearest(values: Any, source: Any, target: Any, mode: Any) -> Any:
        if (source, target) != (tl.float32, tl.float8e4nv):
            return convert(values, source, target, mode)
        return torch.from_numpy(values).to(torch.float8_e4m3fn).view(torch.uint8).numpy()

    return nearest


interpreter._convert_float = _convert_as_gpus_do(interpreter._convert_float)

Reduce = Callable[[list[list[torch.Tensor]]], tuple[list[torch.Tensor], int]]
"""From each rank's tensors to their sums and the bytes that a rank sends."""


def theirs(native: bool) -> Reduce:
    """TorchFT's, to FP8 or to integers."""

    def reduce(ranks: list[list[torch.Tensor]]) -> tuple[list[torch.Tensor], int]:
        quantization._supports_native_fp8 = lambda: native
        given = [[tensor.clone() for tensor in tensors] for tensors in ranks]
        codes = [quantization.fused_quantize_into_fp8(tensors, RANKS).view(RANKS, -1) for tensors in given]
        sums = torch.empty_like(codes[0])
        for rank in range(RANKS):
            received = torch.stack([code[rank] for code in codes])
            quantization.fused_reduce_fp8(given[rank], received.view(-1), RANKS, rank, ReduceOp.SUM)
            sums[rank] = received[rank]
        # It gives vectors one column more where it is handed them, so the shape has to be brought back.
        quantization.fused_dequantize_from_fp8(given[0], sums.view(-1), RANKS)
        return given[0], 2 * (RANKS - 1) * sums.shape[1]

    return reduce


def ours(element: str) -> Reduce:
    def reduce(ranks: list[list[torch.Tensor]]) -> tuple[list[torch.Tensor], int]:
        hub = Hub(RANKS)
        flat = [torch.cat([tensor.flatten() for tensor in tensors]) for tensors in ranks]

        def one(rank: int) -> int:
            return collectives.all_reduce(flat[rank], hub.wire(rank), Format(element=element))

        (sent, *_) = together([lambda rank=rank: one(rank) for rank in range(RANKS)])
        return [flat[0]], sent

    return reduce


WAYS: dict[str, Reduce] = {
    "TorchFT, e4m3": theirs(native=True),
    "TorchFT, int8": theirs(native=False),
    "e4m3": ours("e4m3"),
    "int8": ours("int8"),
}


def cell(way: Reduce, ranks: list[list[torch.Tensor]]) -> str:
    """The relative L2 error and the bytes an element, or why there is none."""
    exact = torch.cat([torch.stack(tensors).double().sum(0).flatten() for tensors in zip(*ranks, strict=True)])
    try:
        sums, sent = way(ranks)
    except (AssertionError, IndexError, ValueError, RuntimeError) as error:
        return f"refused: {str(error).splitlines()[0]}"
    found = torch.cat([tensor.flatten() for tensor in sums]).double()
    size = f"{sent / found.numel():.3f} bytes"
    if not exact.isfinite().all():
        hidden = int((~exact.isfinite() & found.isfinite()).sum())
        return f"{hidden} of {int((~exact.isfinite()).sum())} not finite are hidden, {size}"
    return f"{float((found - exact).norm() / exact.norm()):.4f}, {size}"


def main() -> int:
    tables = Tables(__spec__.name)
    tables.begin(
        "", *WAYS, title=f"{RANKS} ranks, float32: relative L2 error of the sum, bytes that a rank sends an element."
    )

    def row(name: str, ranks: Sequence[Sequence[torch.Tensor]]) -> None:
        tables.row(name, *(cell(way, [list(tensors) for tensors in ranks]) for way in WAYS.values()))

    for name, shapes in SHAPES.items():
        row(f"{name}, gaussian", _tensors(shapes, gaussian))
    matrix = [(64, 2048)]
    row("a matrix, 64 x 2,048, heavy-tailed", _tensors(matrix, heavy_tailed))
    outliers = _tensors(matrix, gaussian)
    for (tensor,) in outliers:
        tensor[:, 0] *= 1000
    row("the same, gaussian, a column of it times 1,000", outliers)
    for value in (float("nan"), float("inf")):
        broken = _tensors(matrix, gaussian)
        broken[1][0][5, 7] = value
        row(f"the same, gaussian, one {value} on a rank", broken)
    return 0


def _tensors(shapes: Sequence[tuple[int, ...]], draw: Callable[[int, int], torch.Tensor]) -> list[list[torch.Tensor]]:
    return [
        [draw(max(1, torch.Size(shape).numel()), 100 * rank + at).view(shape) for at, shape in enumerate(shapes)]
        for rank in range(RANKS)
    ]


if __name__ == "__main__":
    sys.exit(main())
