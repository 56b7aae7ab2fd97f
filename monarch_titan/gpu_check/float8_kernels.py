"""Tests of the FP8 kernels on a GPU: agreement with the reference, and speed relative to a copy."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

from monarch_titan.float8 import ops, reference
from monarch_titan.float8.format import ELEMENTS, Format
from monarch_titan.gpu_check import devices

COLUMNS = 4096
RANKS = 4
"""Number of ranks in the reductions."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Call:
    """One operation with its arguments and output buffer."""

    operation: str
    arguments: tuple[Any, ...]
    out: torch.Tensor

    @property
    def name(self) -> str:
        """Label such as ``unpack, bf16``; reductions show the number of ranks instead of a dtype."""
        if self.operation.startswith("reduce"):
            return f"{self.operation}, {RANKS} ranks"
        dtypes = [tensor.dtype for tensor in (*self._tensors, self.out)]
        return f"{self.operation}, {'bf16' if torch.bfloat16 in dtypes else 'f32'}"

    @property
    def moved(self) -> int:
        """Bytes that the operation must read and write."""
        written = self.arguments[1].nbytes if self.operation == "quantize_pack_ef" else 0  # the residual
        return sum(tensor.nbytes for tensor in self._tensors) + written + self.out.nbytes

    @property
    def _tensors(self) -> list[torch.Tensor]:
        return [argument for argument in self.arguments if isinstance(argument, torch.Tensor)]

    def run(self) -> None:
        """Run the operation into ``out``."""
        getattr(ops.implementation(self.out.device), self.operation)(*self.arguments, out=self.out)

    def matches_reference(self) -> bool:
        """Run the operation and compare its bytes with the reference's on the CPU."""
        cpu_arguments = [arg.cpu().clone() if isinstance(arg, torch.Tensor) else arg for arg in self.arguments]
        expected = getattr(reference, self.operation)(*cpu_arguments)
        self.run()
        pairs = [(self.out, expected.view(self.out.shape))]
        if self.operation == "quantize_pack_ef":
            pairs.append((self.arguments[1], cpu_arguments[1]))
        return all(torch.equal(got.cpu().view(torch.uint8), wanted.view(torch.uint8)) for got, wanted in pairs)


def calls(x: torch.Tensor, format: Format) -> Iterator[Call]:
    """Yield a call of each quantizing and dequantizing operation. ``len(x)`` must be a multiple of ``COLUMNS``."""
    kernels = ops.implementation(x.device)
    wire = kernels.quantize_pack(x, 1, format)
    residual = x.float() / 64
    yield Call(operation="quantize_pack", arguments=(x, 1, format), out=torch.empty_like(wire))
    yield Call(operation="quantize_pack_ef", arguments=(x, residual, 1, format), out=torch.empty_like(wire))
    yield Call(operation="unpack", arguments=(wire, x.numel(), x.dtype, format), out=torch.empty_like(x))
    matrix = x.view(-1, COLUMNS)
    rows = kernels.quantize_rows(matrix, format)
    yield Call(operation="quantize_rows", arguments=(matrix, format), out=torch.empty_like(rows))
    yield Call(operation="dequantize_rows", arguments=(rows, x.dtype, format), out=torch.empty_like(matrix))


def sums(x: torch.Tensor, format: Format) -> Iterator[Call]:
    """Yield a call of each reduction."""
    wires = ops.implementation(x.device).quantize_pack(x, 1, format).repeat(RANKS, 1)
    total = torch.empty_like(x, dtype=torch.float32)
    yield Call(operation="reduce_segments", arguments=(wires, x.numel(), format), out=total)
    yield Call(operation="reduce_requant", arguments=(wires, format), out=torch.empty_like(wires[0]))


def wrong(index: int) -> list[str]:
    """List the operations whose results on this GPU differ from the reference."""
    device, random, numel = devices.select(index), torch.Generator().manual_seed(0), 16 * COLUMNS
    x = torch.randn(numel, generator=random) * torch.exp2(torch.randint(-20, 20, (numel,), generator=random))
    mismatches = []
    for element, dtype in itertools.product(ELEMENTS, (torch.float32, torch.bfloat16)):
        values, format = x.to(device, dtype), Format(element=element)
        all_calls = itertools.chain(calls(values, format), sums(values, format))
        mismatches += [f"{call.name} ({element})" for call in all_calls if not call.matches_reference()]
    return mismatches


def rates(index: int) -> dict[str, float]:
    """Return each operation's memory throughput as a fraction of a copy's on the same GPU."""
    device = devices.select(index)
    x = torch.randn(devices.copied_bytes(device) // 16 // COLUMNS * COLUMNS, device=device)
    copied = torch.empty_like(x)
    copy = 2 * x.nbytes / devices.seconds_of(lambda: copied.copy_(x), device)
    all_calls = itertools.chain(calls(x, Format()), calls(x.bfloat16(), Format()), sums(x, Format()))
    return {call.name: call.moved / devices.seconds_of(call.run, device) / copy for call in all_calls}
