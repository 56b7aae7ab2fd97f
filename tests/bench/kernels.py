"""Speed of the FP8 operations against torch: ``make bench-kernels``, or ``python -m tests.bench.kernels cuda``.

Each operation alternates with its alternatives, and ratios are taken within a round, so that noise affects both sides.
The alternatives are eager torch, torch.compile, a cast without scales, an fp32 copy and, on a CPU with AVX-512, the
AVX2 variant. Rates count the bytes read and written. The kernels write to preallocated outputs.

The speedup with cached data shows the bottleneck: a memory-bound operation gains as much as a copy, and a compute-bound
one gains nothing.

On a GPU, events on the stream take the place of a clock.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

import torch

from monarch_titan.float8.format import BLOCK, BlockFormat
from monarch_titan.float8.kernels import CpuKernels
from monarch_titan.gpu_check import float8_kernels
from tests.bench.common import Tables, spread

NUMEL, CACHED = 1 << 25, 1 << 18
TURNS = 15
FORMAT = BlockFormat()
FP8 = torch.float8_e4m3fn

Call = Callable[[], object]


@dataclass(kw_only=True, slots=True, frozen=True)
class Case:
    """An operation, and what it is compared with."""

    kernel: float8_kernels.KernelCall
    eager: Call
    cast: Call


def quantize(x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """In eager torch, as :func:`dequantize`."""
    blocks = x.view(-1, BLOCK)
    scales = blocks.abs().amax(dim=1, keepdim=True).float() / FORMAT.max
    return (blocks / scales).to(FP8), scales


def dequantize(codes: torch.Tensor, scales: torch.Tensor, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return (codes.float() * scales).to(dtype)


def one_tensor(x: torch.Tensor) -> list[Case]:
    codes, scales = quantize(x)
    narrow, wide = torch.empty_like(codes), torch.empty_like(x).view(codes.shape)
    residual = torch.zeros_like(x, dtype=torch.float32)

    def quantize_with_feedback() -> object:
        wanted = x.view(-1, BLOCK).float() + residual.view(-1, BLOCK)
        codes, scales = quantize(wanted)
        return codes, scales, wanted - dequantize(codes, scales)

    eager = {
        "quantize_pack_ef": quantize_with_feedback,
        "unpack": lambda: dequantize(codes, scales, x.dtype),
        "dequantize_rows": lambda: dequantize(codes, scales, x.dtype),
    }
    cast = dict.fromkeys(("unpack", "dequantize_rows"), lambda: wide.copy_(codes))
    return [
        Case(
            kernel=call,
            eager=eager.get(call.operation, lambda: quantize(x)),
            cast=cast.get(call.operation, lambda: narrow.copy_(x.view(codes.shape))),
        )
        for call in float8_kernels.calls(x, FORMAT)
    ]


def all_ranks(x: torch.Tensor) -> list[Case]:
    """The sums, of a wire for each rank: a cast is that of all their codes."""
    codes, scales = (part.expand(float8_kernels.RANKS, *part.shape).contiguous() for part in quantize(x))
    wide = torch.empty(codes.shape, device=x.device)
    eager = {
        "reduce_segments": lambda: dequantize(codes, scales).sum(dim=0),
        "reduce_requant": lambda: quantize(dequantize(codes, scales).sum(dim=0)),
    }
    several = float8_kernels.sums(x, FORMAT)
    return [Case(kernel=call, eager=eager[call.operation], cast=lambda: wide.copy_(codes)) for call in several]


def timer(device: str) -> Callable[[Call], float]:
    """A function that measures the seconds of a call."""

    def by_clock(call: Call) -> float:
        start = time.perf_counter()
        call()
        return time.perf_counter() - start

    def by_events(call: Call) -> float:
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        start.record()
        call()
        end.record()
        end.synchronize()
        return start.elapsed_time(end) / 1000

    return by_events if device == "cuda" else by_clock


def measure(case: Case, cached: Case, copy: Call, copied: int, seconds: Callable[[Call], float]) -> list[object]:
    """A row of the table. The first turn, which compiles and touches memory for the first time, is left out."""
    torch.compiler.reset()
    calls = (
        case.kernel.run,
        case.eager,
        torch.compile(case.eager, dynamic=False),
        case.cast,
        copy,
        with_avx2(case.kernel),
    )
    turns = [[seconds(call) for call in calls] for _ in range(1 + TURNS)][1:]
    gain = from_cache(case.kernel.run, cached.kernel.run, case.kernel.moved / cached.kernel.moved, seconds)
    rate = statistics.median(case.kernel.moved / kernel for kernel, *_ in turns) / 1e9
    share = spread([100 * case.kernel.moved / kernel / (copied / copy) for kernel, _, _, _, copy, _ in turns], digits=0)
    eager, compiled, cast, avx2 = (spread([turn[column] / turn[0] for turn in turns]) for column in (1, 2, 3, 5))
    return [case.kernel.name, round(rate, 1), share, eager, compiled, cast, avx2, gain]


def with_avx2(call: float8_kernels.KernelCall) -> Call:
    """The same with AVX2 on a CPU that has more, else itself."""
    if call.out.device.type != "cpu" or CpuKernels().variant != "avx512":
        return call.run
    operation = getattr(CpuKernels("avx2"), call.operation)
    return lambda: operation(*call.arguments, out=call.out)


def from_cache(large: Call, small: Call, more: float, seconds: Callable[[Call], float]) -> str:
    """Measure the speedup per byte of ``small``, which moves ``more`` times fewer bytes than ``large``."""
    gains = []
    for _ in range(TURNS):
        whole = seconds(large)
        gains.append(whole / more / min(seconds(small) for _ in range(20)))
    return spread(gains)


def main(device: str) -> None:
    seconds = timer(device)
    x = torch.randn(NUMEL, device=device)
    copied = torch.empty_like(x)
    tables = Tables(__spec__.name)
    chip = torch.cuda.get_device_name() if device == "cuda" else f"{torch.get_num_threads()} threads of torch"
    title = f"{chip}; {NUMEL} elements, {FORMAT.element}; {TURNS} turns: median (least to most)"
    few, copied_few = x[:CACHED], copied[:CACHED]
    gain = from_cache(lambda: copied.copy_(x), lambda: copied_few.copy_(few), NUMEL / CACHED, seconds)
    columns = ["operation", "GB/s", "% of the rate of memcpy", "eager torch", "torch.compile", "a bare cast", "AVX2"]
    tables.begin(*columns, "from cache", title=f"{title}. A copy is {gain} times as fast from cache.")
    for cases in (
        one_tensor,
        lambda x: one_tensor(x.bfloat16()),
        lambda x: all_ranks(x[: x.numel() // float8_kernels.RANKS]),
    ):
        for case, cached in zip(cases(x), cases(few), strict=True):
            tables.row(*measure(case, cached, lambda: copied.copy_(x), x.nbytes + copied.nbytes, seconds))


if __name__ == "__main__":
    main(*sys.argv[1:] or ["cpu"])
