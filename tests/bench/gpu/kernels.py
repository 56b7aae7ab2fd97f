"""The FP8 kernels beside a copy, ``torch.compile``, TorchFT's kernels and torchao's. The stand-in runs only ours."""

import functools
import statistics
import time

import torch

from monarch_titan.float8 import ops
from monarch_titan.gpu_check.float8_kernels import COLUMNS, RANKS, TIMED
from tests.bench.gpu.job import IS_STAND_IN
from tests.bench.kernels import all_ranks, one_tensor

NUMEL = 2**18 if IS_STAND_IN else TIMED


def seconds(call, calls=3):
    """Return the median time of a call on the GPU."""
    times = []
    for _ in range(10):
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        call()  # the GPU is busy while the host queues the timed calls
        start.record()
        for _ in range(calls):
            call()
        end.record()
        end.synchronize()
        times.append(start.elapsed_time(end) / 1000 / calls)
    return statistics.median(times)


def host_seconds(call, calls=300):
    """Return the time in which the host queues a call."""
    call()
    torch.cuda.synchronize()
    began = time.perf_counter()
    for _ in range(calls):
        call()
    return (time.perf_counter() - began) / calls


def torchao_quantize(values):
    from torchao.prototype.blockwise_fp8_training.kernels import triton_fp8_blockwise_act_quant_lhs

    return functools.partial(triton_fp8_blockwise_act_quant_lhs, values.view(-1, COLUMNS))


def torchft(operation, x):
    from torchft import quantization

    matrices = [x.clone().view(-1, COLUMNS)]
    wire = quantization.fused_quantize_into_fp8(matrices, RANKS)
    return {
        "quantize": lambda: quantization.fused_quantize_into_fp8(matrices, RANKS),
        "dequantize": lambda: quantization.fused_dequantize_from_fp8(matrices, wire, RANKS),
        "reduce": lambda: quantization.fused_reduce_fp8(matrices, wire, RANKS, 0),
    }[operation]


LIBRARIES = {
    "quantize_pack, f32": ("TorchFT", functools.partial(torchft, "quantize")),
    "unpack, f32": ("TorchFT", functools.partial(torchft, "dequantize")),
    f"reduce_requant, {RANKS} ranks": ("TorchFT", functools.partial(torchft, "reduce")),
    "quantize_rows, bf16": ("torchao", lambda x: torchao_quantize(x.bfloat16())),
}
"""Our kernel -> a library that has it too, and the function that returns its call for a tensor."""


def of_library(kernel, x, ours):
    if IS_STAND_IN or kernel not in LIBRARIES:
        return ""
    name, prepare = LIBRARIES[kernel]
    try:
        return f"{name} {seconds(prepare(x)) / ours:.2f}"
    except Exception as error:  # noqa: BLE001 (Triton has errors of its own, and the other rows still count)
        return f"{name} fails: {type(error).__name__}"


def measure(tables):
    x = torch.randn(NUMEL, device="cuda")
    copied = torch.empty_like(x)
    copy = 2 * x.nbytes / seconds(lambda: copied.copy_(x))
    title = f"{NUMEL:,} elements; a copy moves {copy / 1e9:,.0f} GB/s. The last columns are their time / ours."
    tables.begin("operation", "microseconds", "% of a copy's bandwidth", "torch.compile", "library", title=title)

    def row(name, call, moved, compiled=None):
        ours = seconds(call)
        of_compiler = "" if compiled is None else f"{seconds(compiled) / ours:.2f}"
        tables.row(name, round(1e6 * ours), round(100 * moved / ours / copy), of_compiler, of_library(name, x, ours))

    for case in (*one_tensor(x), *one_tensor(x.bfloat16()), *all_ranks(x[: NUMEL // RANKS])):
        torch.compiler.reset()
        compiled = None if IS_STAND_IN else torch.compile(case.eager, dynamic=False)
        row(case.kernel.name, case.kernel.run, case.kernel.moved, compiled)
    for segments in (3, 7):
        wire = ops.quantize_pack(x, segments)
        moved = x.nbytes + wire.nbytes
        row(f"quantize_pack, {segments} segments", functools.partial(ops.quantize_pack_out, x, wire, segments), moved)
        row(f"unpack, {segments} segments", functools.partial(ops.unpack_out, wire, copied), moved)
        reduce = functools.partial(ops.reduce_requant_out, wire, torch.empty_like(wire[0]))
        row(f"reduce_requant, {segments} ranks", reduce, wire.nbytes + wire[0].nbytes)

    small = x[: 16 * COLUMNS].bfloat16()
    ours = host_seconds(functools.partial(ops.quantize_rows, small.view(-1, COLUMNS)))
    theirs = "" if IS_STAND_IN else round(1e6 * host_seconds(torchao_quantize(small)), 1)
    tables.begin("the host's time to queue a quantization", "ours", "torchao")
    tables.row("microseconds", round(1e6 * ours, 1), theirs)
