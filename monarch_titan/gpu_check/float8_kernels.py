"""Tests of the FP8 kernels on a GPU: agreement with the reference, and speed relative to memcpy."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F

from monarch_titan.float8 import ops, reference
from monarch_titan.float8.format import ELEMENTS, BlockFormat, SegmentLayout
from monarch_titan.float8.kernels import DTYPES, Float8Kernels
from monarch_titan.gpu_check import devices
from monarch_titan.gpu_check.float8_inputs import FILLER, QuantizationCase, hard_cases

COLUMNS = 4096
RANKS = 4
"""Number of ranks in the reductions that are timed."""

SPECIAL_DIFFER = "the FP8 kernels differ from the reference only for NaN, infinity or subnormals"

TIMED = 2**28
"""Elements of a timed call. Their wire buffer alone exceeds the largest cache, the 256 MiB of an MI300X."""


@dataclass(frozen=True, kw_only=True, slots=True)
class KernelCall:
    """One operation with its arguments and output buffer."""

    operation: str
    arguments: tuple[Any, ...]
    out: torch.Tensor

    @property
    def name(self) -> str:
        """Label such as ``unpack, bf16``; reductions show the number of ranks, and their dtype only if it is bf16."""
        is_bf16 = any(tensor.dtype == torch.bfloat16 for tensor in (*self.inputs, self.out))
        if self.operation.startswith("reduce"):
            return f"{self.operation}, {len(self.inputs[0])} ranks{', bf16' if is_bf16 else ''}"
        return f"{self.operation}, {'bf16' if is_bf16 else 'f32'}"

    @property
    def inputs(self) -> list[torch.Tensor]:
        """The tensors that the operation reads."""
        return [argument for argument in self.arguments if isinstance(argument, torch.Tensor)]

    @property
    def outputs(self) -> list[torch.Tensor]:
        """The tensors that the operation writes: ``out``, and the residual if it has one."""
        return [self.out, *self.inputs[1:]]

    @property
    def moved(self) -> int:
        """Bytes that the operation must read and write."""
        return sum(tensor.nbytes for tensor in (*self.inputs, *self.outputs))

    def run(self, kernels: Float8Kernels | None = None) -> None:
        """Run the operation into ``out``; by default with the kernels of its device."""
        getattr(kernels or ops.implementation(self.out.device), self.operation)(*self.arguments, out=self.out)

    def matches_reference(self, kernels: Float8Kernels | None = None) -> bool:
        """Run the operation and compare its bytes with the reference's on the CPU. All NaNs count as equal."""
        copies = [arg.cpu().clone() if isinstance(arg, torch.Tensor) else arg for arg in self.arguments]
        expected = getattr(reference, self.operation)(*copies).to(self.out.dtype).view(self.out.shape)
        on_cpu = KernelCall(operation=self.operation, arguments=tuple(copies), out=expected)
        self.run(kernels)
        pairs = zip(self.outputs, on_cpu.outputs, strict=True)
        return all(torch.equal(_bytes(got), _bytes(wanted)) for got, wanted in pairs)


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes on the CPU, with one pattern for all NaNs: devices differ in those."""
    tensor = tensor.cpu().contiguous()
    return tensor.masked_fill(tensor.isnan(), torch.nan).view(torch.uint8) if tensor.is_floating_point() else tensor


def calls_of(
    case: QuantizationCase, dtype: torch.dtype, format: BlockFormat, device: torch.device
) -> Iterator[KernelCall]:
    """Yield a call of each operation on a case. The reference makes their inputs, so no call depends on another."""

    def output(*shape: int, dtype: torch.dtype = torch.uint8, is_wire: bool = False) -> torch.Tensor:
        return case.place(torch.full(shape, FILLER, dtype=dtype), device, is_wire=is_wire)

    def call(operation: str, *arguments: object, out: torch.Tensor) -> KernelCall:
        return KernelCall(operation=operation, arguments=(*arguments, format), out=out)

    values = case.values.to(dtype)
    segments = case.segments
    layout = SegmentLayout(format=format, numel=len(values), segments=segments)
    x = case.place(values, device)
    residual = case.place(case.values.flip(0).nan_to_num() / 64, device)
    yield call("quantize_pack", x, segments, out=output(*layout.shape, is_wire=True))
    yield call("quantize_pack_ef", x, residual, segments, out=output(*layout.shape, is_wire=True))
    wire = case.place(reference.quantize_pack(values, segments, format), device, is_wire=True)
    yield call("unpack", wire, layout.numel, dtype, out=output(layout.numel, dtype=dtype))
    yield call("reduce_segments", wire, layout.segment, out=output(layout.segment, dtype=dtype))
    yield call("reduce_requant", wire, out=output(layout.stride))
    matrix = F.pad(values, (0, -len(values) % case.columns)).view(-1, case.columns)
    rows = reference.quantize_rows(matrix, format)
    yield call("quantize_rows", case.place(matrix, device), out=output(*rows.shape))
    yield call("dequantize_rows", case.place(rows, device), dtype, out=output(*matrix.shape, dtype=dtype))


def hard_calls(device: torch.device, *, special: bool | None = None) -> Iterator[tuple[str, KernelCall]]:
    """Yield a call of every kernel on every hard case, each with a label such as ``e4m3, empty segments``.

    Args:
        special: only the cases with NaN, infinity and subnormals, or only the others.
    """
    for element, dtype in itertools.product(ELEMENTS, DTYPES):
        format = BlockFormat(element=element)
        for case in (each for each in hard_cases(format) if special in (None, each.is_special)):
            yield from ((f"{element}, {case.name}", call) for call in calls_of(case, dtype, format, device))


def calls(x: torch.Tensor, format: BlockFormat) -> Iterator[KernelCall]:
    """Yield a call of each quantizing and dequantizing operation. ``len(x)`` must be a multiple of ``COLUMNS``."""
    kernels = ops.implementation(x.device)
    wire = kernels.quantize_pack(x, 1, format)
    residual = x.float() / 64
    yield KernelCall(operation="quantize_pack", arguments=(x, 1, format), out=torch.empty_like(wire))
    yield KernelCall(operation="quantize_pack_ef", arguments=(x, residual, 1, format), out=torch.empty_like(wire))
    yield KernelCall(operation="unpack", arguments=(wire, x.numel(), x.dtype, format), out=torch.empty_like(x))
    matrix = x.view(-1, COLUMNS)
    rows = kernels.quantize_rows(matrix, format)
    yield KernelCall(operation="quantize_rows", arguments=(matrix, format), out=torch.empty_like(rows))
    yield KernelCall(operation="dequantize_rows", arguments=(rows, x.dtype, format), out=torch.empty_like(matrix))


def sums(x: torch.Tensor, format: BlockFormat) -> Iterator[KernelCall]:
    """Yield a call of each reduction."""
    wires = ops.implementation(x.device).quantize_pack(x, 1, format).repeat(RANKS, 1)
    total = torch.empty_like(x, dtype=torch.float32)
    yield KernelCall(operation="reduce_segments", arguments=(wires, x.numel(), format), out=total)
    yield KernelCall(operation="reduce_requant", arguments=(wires, format), out=torch.empty_like(wires[0]))


def wrong(index: int | None, special: bool | None = None) -> list[str]:
    """List the operations that differ from the reference on this GPU or else the CPU, each with its first such case.

    ``special`` is as for ``hard_calls``.
    """
    mismatches: dict[str, str] = {}
    for label, call in hard_calls(torch.device("cpu") if index is None else devices.select(index), special=special):
        if call.operation not in mismatches and not call.matches_reference():
            mismatches[call.operation] = f"{call.name} ({label})"
    return list(mismatches.values())


def timed_numel(memory: int) -> int:
    """Return the elements of a timed call on a GPU with ``memory`` bytes. The calls use about a tenth of that."""
    return min(TIMED, memory // 256) // COLUMNS * COLUMNS


def rates(index: int) -> dict[str, float]:
    """Return each operation's memory throughput as a fraction of memcpy's on the same GPU."""
    device = devices.select(index)
    memory = torch.get_device_module(device.type).get_device_properties(device).total_memory
    x = torch.randn(timed_numel(memory), device=device)
    copied = torch.empty_like(x)
    copy = 2 * x.nbytes / devices.seconds_of(lambda: copied.copy_(x), device)
    all_calls = itertools.chain(calls(x, BlockFormat()), calls(x.bfloat16(), BlockFormat()), sums(x, BlockFormat()))
    return {call.name: call.moved / devices.seconds_of(call.run, device) / copy for call in all_calls}
