"""Kernel calls: output allocation and argument packing for all devices, and the CPU library.

The structures mirror the ``.hip`` files field by field. Arguments are not checked here: ``ops`` ensures that they are
valid, contiguous, aligned and on the right device. Only the segments of a wire buffer may have gaps between them.
Results are written to ``out`` if it is given.
"""

from __future__ import annotations

import ctypes
import functools
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

import torch

from monarch_titan.float8.format import BLOCK, BLOCK_BYTES, BlockFormat, SegmentLayout
from monarch_titan.kernels.build import ABI

U32 = ctypes.c_uint32
U64 = ctypes.c_uint64
POINTER = ctypes.c_void_p

DTYPES = {torch.float32: "f32", torch.bfloat16: "bf16"}


class KernelArguments(ctypes.Structure):
    """A kernel's arguments; the last field is always the number of blocks."""

    name: ClassVar[str]
    """Stem of the ``.hip`` file."""
    blocks: int


class Segment(ctypes.Structure):
    _fields_ = (("distance", U64), ("blocks", U32))


class QuantizePack(KernelArguments):
    name = "quantize_pack"
    _fields_ = (
        *(("x", POINTER), ("wire", POINTER), ("numel", U64), ("segment_numel", U64)),
        *(("segment", Segment), ("blocks", U32)),
    )


class QuantizePackEf(KernelArguments):
    name = "quantize_pack_ef"
    _fields_ = (
        *(("x", POINTER), ("residual", POINTER), ("wire", POINTER), ("numel", U64), ("segment_numel", U64)),
        *(("segment", Segment), ("blocks", U32)),
    )


class ReduceSegments(KernelArguments):
    name = "reduce_segments"
    _fields_ = (
        *(("wire", POINTER), ("out", POINTER), ("numel", U64)),
        *(("segment", Segment), ("ranks", U32), ("blocks", U32)),
    )


class ReduceRequant(KernelArguments):
    name = "reduce_requant"
    _fields_ = (("wire", POINTER), ("out", POINTER), ("segment", Segment), ("ranks", U32), ("blocks", U32))


class Unpack(KernelArguments):
    name = "unpack"
    _fields_ = (
        *(("wire", POINTER), ("out", POINTER), ("numel", U64), ("segment_numel", U64)),
        *(("segment", Segment), ("blocks", U32)),
    )


class QuantizeRows(KernelArguments):
    name = "quantize_rows"
    _fields_ = (("input", POINTER), ("out", POINTER), ("row_blocks", U32), ("blocks", U32))


class DequantizeRows(QuantizeRows):
    name = "dequantize_rows"


class Float8Kernels(ABC):
    """The FP8 operations. Subclasses implement the launch for their device."""

    @abstractmethod
    def launch(self, kernel: str, operation: KernelArguments) -> None:
        """Run the named kernel, ordered after torch's earlier work on the device."""

    def run(self, operation: KernelArguments, *types: str) -> None:
        """Run the operation's kernel for the given types, such as ``f32`` and ``e4m3``."""
        self.launch("_".join((operation.name, *types)), operation)

    def quantize_pack(
        self, x: torch.Tensor, segments: int, format: BlockFormat, out: torch.Tensor | None = None
    ) -> torch.Tensor:
        layout = SegmentLayout(format=format, numel=x.numel(), segments=segments)
        wire = x.new_empty(layout.shape, dtype=torch.uint8) if out is None else out.view(layout.shape)
        sizes = (layout.numel, layout.segment, Segment(wire.stride(0), layout.blocks), segments * layout.blocks)
        self.run(QuantizePack(x.data_ptr(), wire.data_ptr(), *sizes), DTYPES[x.dtype], format.element)
        return wire

    def quantize_pack_ef(
        self,
        x: torch.Tensor,
        residual: torch.Tensor,
        segments: int,
        format: BlockFormat,
        out: torch.Tensor | None = None,
    ) -> torch.Tensor:
        layout = SegmentLayout(format=format, numel=x.numel(), segments=segments)
        wire = x.new_empty(layout.shape, dtype=torch.uint8) if out is None else out.view(layout.shape)
        sizes = (layout.numel, layout.segment, Segment(wire.stride(0), layout.blocks), segments * layout.blocks)
        self.run(
            QuantizePackEf(x.data_ptr(), residual.data_ptr(), wire.data_ptr(), *sizes), DTYPES[x.dtype], format.element
        )
        return wire

    def reduce_segments(
        self, wire: torch.Tensor, numel: int, format: BlockFormat, out: torch.Tensor | None = None
    ) -> torch.Tensor:
        out = wire.new_empty(numel, dtype=torch.float32) if out is None else out
        blocks = SegmentLayout(format=format, numel=numel).blocks
        sizes = (numel, Segment(wire.stride(0), blocks), len(wire), blocks)
        self.run(ReduceSegments(wire.data_ptr(), out.data_ptr(), *sizes), DTYPES[out.dtype], format.element)
        return out

    def reduce_requant(self, wire: torch.Tensor, format: BlockFormat, out: torch.Tensor | None = None) -> torch.Tensor:
        out = wire.new_empty(wire.shape[1]) if out is None else out
        blocks = wire.shape[1] // BLOCK_BYTES
        sizes = (Segment(wire.stride(0), blocks), len(wire), blocks)
        self.run(ReduceRequant(wire.data_ptr(), out.data_ptr(), *sizes), format.element)
        return out

    def unpack(
        self, wire: torch.Tensor, numel: int, dtype: torch.dtype, format: BlockFormat, out: torch.Tensor | None = None
    ) -> torch.Tensor:
        layout = SegmentLayout(format=format, numel=numel, segments=len(wire))
        out = wire.new_empty(numel, dtype=dtype) if out is None else out
        sizes = (numel, layout.segment, Segment(wire.stride(0), layout.blocks), len(wire) * layout.blocks)
        self.run(Unpack(wire.data_ptr(), out.data_ptr(), *sizes), DTYPES[dtype], format.element)
        return out

    def quantize_rows(self, x: torch.Tensor, format: BlockFormat, out: torch.Tensor | None = None) -> torch.Tensor:
        rows, columns = x.shape
        out = x.new_empty(rows, columns + columns // 32, dtype=torch.uint8) if out is None else out
        self.run(
            QuantizeRows(x.data_ptr(), out.data_ptr(), columns // BLOCK, rows * columns // BLOCK),
            DTYPES[x.dtype],
            format.element,
        )
        return out

    def dequantize_rows(
        self, raw: torch.Tensor, dtype: torch.dtype, format: BlockFormat, out: torch.Tensor | None = None
    ) -> torch.Tensor:
        rows = raw.shape[0]
        columns = raw.shape[1] // 33 * 32
        out = raw.new_empty(rows, columns, dtype=dtype) if out is None else out
        self.run(
            DequantizeRows(raw.data_ptr(), out.data_ptr(), columns // BLOCK, rows * columns // BLOCK),
            DTYPES[dtype],
            format.element,
        )
        return out


class CpuKernels(Float8Kernels):
    """The CPU kernels for one instruction set: ``avx512``, ``avx2`` or ``portable``; by default the best supported.

    Raises OSError if ``kernels/build.py`` has not built the library, or has built it for other arguments, and
    AttributeError for an unknown variant.
    """

    path: ClassVar[Path] = Path(__file__).parent / "lib" / "libmonarch_titan_cpu.so"

    def __init__(self, variant: str | None = None) -> None:
        self.library = ctypes.CDLL(str(self.path))
        if not hasattr(self.library, f"portable_reduce_requant_e4m3_{ABI}"):
            raise OSError(
                f"{self.path} was built from another version of the FP8 kernels: install monarch_titan again, or run "
                "`python kernels/build.py` in a checkout."
            )
        self.library.mt_best_variant.restype = ctypes.c_char_p
        self.library.mt_launch.argtypes = (POINTER, POINTER, U32, U32)
        self.library.mt_launch.restype = None
        self.variant = variant or self.library.mt_best_variant().decode()
        self.kernel("reduce_requant_e4m3")

    @functools.cache  # noqa: B019 (the few instances live as long as the process)
    def kernel(self, name: str) -> int:
        return ctypes.cast(getattr(self.library, f"{self.variant}_{name}_{ABI}"), POINTER).value or 0

    def launch(self, kernel: str, operation: KernelArguments) -> None:
        """Run a kernel on as many threads as torch would use, and return when it is done."""
        address = self.kernel(kernel)
        blocks = operation.blocks
        self.library.mt_launch(address, ctypes.byref(operation), blocks, torch.get_num_threads())
