"""The CPU kernels give the bytes of the reference, in every variant that this host supports."""

from __future__ import annotations

import functools
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from monarch_titan.float8 import reference
from monarch_titan.float8.format import BLOCK, BlockFormat
from monarch_titan.float8.kernels import CpuKernels
from monarch_titan.kernels.build import ABI
from tests.support.kernels.inputs import FORMATS, LENGTHS, every_bf16, same, special_blocks, spread

FLAGS = {"portable": set(), "avx2": {"avx2", "fma", "bmi2"}, "avx512": {"avx512f", "avx512bw", "avx512dq", "avx512vl"}}
DTYPES = [torch.float32, torch.bfloat16]


def runs(variant: str) -> bool:
    cpu = Path("/proc/cpuinfo")
    return FLAGS[variant] <= set(cpu.read_text(encoding="utf-8").split() if cpu.exists() else [])


pytestmark = pytest.mark.parametrize("format", FORMATS, ids=lambda format: format.element)


CPU_VARIANTS = [variant for variant in FLAGS if runs(variant)]


@pytest.fixture(params=CPU_VARIANTS)
def library(request: pytest.FixtureRequest, cpu_variants: dict[str, CpuKernels]) -> CpuKernels:
    return cpu_variants[request.param]


@pytest.fixture(scope="module")
def cpu_variants() -> dict[str, CpuKernels]:
    if not CpuKernels.path.exists():
        pytest.skip("there is no C++ compiler to build the library with")
    return {variant: CpuKernels(variant) for variant in CPU_VARIANTS}


@functools.cache
def expected(make: Callable[..., torch.Tensor], *args: object) -> list[torch.Tensor]:
    """Return an input and its reference results, cached for all variants. ``args`` ends with segments and format."""
    *args, segments, format = args
    x = make(*args)
    wire = reference.quantize_pack(x, segments, format)
    return [x, wire, *(reference.unpack(wire, x.numel(), dtype, format) for dtype in DTYPES)]


def compare(
    library: CpuKernels, segments: int, format: BlockFormat, make: Callable[..., torch.Tensor], *args: object
) -> None:
    """Compare a round trip with the reference, in both output dtypes."""
    x, wire, *back = expected(make, *args, segments, format)
    same(library.quantize_pack(x, segments, format), wire)
    for dtype, values in zip(DTYPES, back, strict=True):
        same(library.unpack(wire, x.numel(), dtype, format), values)


def with_scale(values: torch.Tensor, largest: float) -> torch.Tensor:
    """The values, 127 a block, each block led by an element that sets its scale."""
    rows = torch.nn.functional.pad(values, (0, -len(values) % 127)).view(-1, 127)
    return torch.cat([torch.full((len(rows), 1), largest), rows], dim=1).flatten()


def every_bf16_up_to(largest: float, dtype: torch.dtype) -> torch.Tensor:
    values = every_bf16()
    return with_scale(values[values.abs() <= largest], largest).to(dtype)


def ties(largest: float, element: str) -> torch.Tensor:
    """The values midway between two codes, and their neighbours on both sides."""
    grid = reference.decode(torch.arange(256).to(torch.uint8), BlockFormat(element=element))
    grid = grid[grid.isfinite()].sort().values
    middle = (grid[1:] + grid[:-1]) / 2
    limits = torch.tensor(torch.inf), torch.tensor(-torch.inf)
    return with_scale(torch.cat([middle, *map(middle.nextafter, limits)]), largest)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("largest", [448.0, 3.5, 1e30, 1e-30, 2.0**-120, 2.0**-140])
def test_every_bf16_for_fixed_scales(library, format, dtype, largest):
    compare(library, 1, format, every_bf16_up_to, largest, dtype)


def test_every_bf16_as_it_comes(library, format):
    """Neighbouring values share a block, so the blocks with NaN and Inf decode as NaN."""
    compare(library, 1, format, every_bf16)
    compare(library, 3, format, every_bf16)


def test_every_code_is_read(library, format):
    """Covers all valid codes with scales of every magnitude."""
    codes = torch.arange(256).to(torch.uint8)
    held = reference.decode(codes, format).isfinite() & (codes != reference.NEGATIVE_ZERO)
    codes = codes.where(held, 0).view(2, BLOCK)
    scales = torch.exp2(torch.arange(-126.0, 118.0))
    scales = scales * torch.linspace(1, 1.999, len(scales))
    scales = torch.cat([scales, torch.tensor([torch.nan])]).repeat_interleave(2)
    wire = reference.write_segments(codes.repeat(len(scales) // 2, 1), scales, 1, format)
    for dtype in DTYPES:
        numel = len(scales) * BLOCK
        same(library.unpack(wire, numel, dtype, format), reference.unpack(wire, numel, dtype, format))


def test_ties_are_rounded_to_even(library, format):
    compare(library, 1, format, ties, format.max, format.element)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_special_blocks(library, format, dtype):
    compare(library, 1, format, special_blocks, dtype)
    x, residual = special_blocks(dtype), spread(special_blocks(dtype).numel(), seed=1)
    actual, wanted = residual.clone(), residual.clone()
    wire = reference.quantize_pack_ef(x, wanted, 1, format)
    same(library.quantize_pack_ef(x, actual, 1, format), wire)
    same(actual, wanted)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("segments", [1, 3, 7, 64])
def test_any_length_and_number_of_segments(library, format, dtype, segments):
    for numel in LENGTHS:
        compare(library, segments, format, spread, numel, numel + segments, dtype)
        wire, residual = expected_with_residual(numel, segments, dtype, format)
        actual = spread(numel, seed=2)
        same(library.quantize_pack_ef(spread(numel, numel + segments, dtype), actual, segments, format), wire)
        same(actual, residual)


@functools.cache
def expected_with_residual(
    numel: int, segments: int, dtype: torch.dtype, format: BlockFormat
) -> tuple[torch.Tensor, torch.Tensor]:
    residual = spread(numel, seed=2)
    return reference.quantize_pack_ef(spread(numel, numel + segments, dtype), residual, segments, format), residual


@functools.cache
def expected_sum(numel: int, ranks: int, format: BlockFormat) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    wire = torch.cat([reference.quantize_pack(spread(numel, seed=rank), 1, format) for rank in range(ranks)])
    return wire, reference.reduce_segments(wire, numel, format), reference.reduce_requant(wire, format)


@pytest.mark.parametrize("ranks", [1, 3, 64])
def test_reductions(library, format, ranks):
    for numel in LENGTHS:
        wire, total, segment = expected_sum(numel, ranks, format)
        same(library.reduce_segments(wire, numel, format), total)
        same(library.reduce_segments(wire, numel, format, torch.empty(numel, dtype=torch.bfloat16)), total.bfloat16())
        same(library.reduce_requant(wire, format), segment)


@pytest.mark.parametrize("gap", [4, 48])
def test_segments_with_gaps_between_them(library, format, gap):
    x, residual = spread(1000, seed=3), spread(1000, seed=4)
    wanted = reference.quantize_pack(x, 3, format)
    message = torch.full((3, wanted.shape[1] + gap), 0x55, dtype=torch.uint8)
    wire = library.quantize_pack(x, 3, format, out=message[:, :-gap])
    same(wire.contiguous(), wanted)
    same(library.unpack(wire, 1000, torch.float32, format), reference.unpack(wanted, 1000, torch.float32, format))
    same(library.reduce_segments(wire, 334, format), reference.reduce_segments(wanted, 334, format))
    same(library.reduce_requant(wire, format), reference.reduce_requant(wanted, format))
    library.quantize_pack_ef(x, residual.clone(), 3, format, out=wire)
    same(wire.contiguous(), reference.quantize_pack_ef(x, residual, 3, format))
    assert (message[:, -gap:] == 0x55).all()


def test_many_numbers_of_ranks(library, format):
    """Packs, unpacks and sums one segment per rank."""
    for ranks in (*range(1, 10), 31, 33, 63, 64):
        wire, back, total = expected_of_ranks(ranks, format)
        same(library.quantize_pack(spread(1000, seed=ranks), ranks, format), wire)
        same(library.unpack(wire, 1000, torch.float32, format), back)
        same(library.reduce_requant(wire, format), total)


@functools.cache
def expected_of_ranks(ranks: int, format: BlockFormat) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    wire = reference.quantize_pack(spread(1000, seed=ranks), ranks, format)
    return wire, reference.unpack(wire, 1000, torch.float32, format), reference.reduce_requant(wire, format)


def test_one_poisoned_rank_poisons_one_block_of_the_sum(library, format):
    tensors = [spread(5 * BLOCK, seed=rank) for rank in range(4)]
    tensors[2][3 * BLOCK + 17] = torch.inf
    wire = torch.cat([library.quantize_pack(x, 1, format) for x in tensors])
    total = library.reduce_segments(wire, 5 * BLOCK, format).view(5, BLOCK)
    assert total.isnan().all(dim=1).tolist() == total.isnan().any(dim=1).tolist() == [False, False, False, True, False]
    again = library.unpack(library.reduce_requant(wire, format).unsqueeze(0), 5 * BLOCK, torch.float32, format)
    assert torch.equal(again.view(5, BLOCK).isnan(), total.isnan())


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("shape", [(0, 128), (1, 128), (7, 384), (3, 7168), (4, 0)], ids=str)
def test_rows(library, format, dtype, shape):
    x = spread(shape[0] * shape[1], seed=5, dtype=dtype).view(shape)
    raw = reference.quantize_rows(x, format)
    same(library.quantize_rows(x, format), raw)
    same(
        library.dequantize_rows(raw, dtype, format),
        reference.dequantize_rows(raw, dtype, format),
    )


@pytest.mark.parametrize("threads", [1, 2, 3, 8])
def test_the_number_of_threads_changes_nothing(library, format, threads):
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        compare(library, 5, format, spread, 1 << 19, 7)
    finally:
        torch.set_num_threads(before)


WITHOUT_TORCH = """
import ctypes, pathlib, struct, sys
_, library, kernel, folder, numel, blocks, stride = sys.argv
numel, blocks, stride = int(numel), int(blocks), int(stride)
x = ctypes.create_string_buffer(pathlib.Path(folder, "x").read_bytes())
wire = ctypes.create_string_buffer(stride)
operation = struct.pack("PPQQQI4xI4x", *map(ctypes.addressof, (x, wire)), numel, numel, stride, blocks, blocks)
library = ctypes.CDLL(library)
library.mt_launch(ctypes.cast(library[kernel], ctypes.c_void_p), operation, blocks, 3)
pathlib.Path(folder, "wire").write_bytes(wire.raw)
assert "torch" not in sys.modules and "libgomp" not in pathlib.Path("/proc/self/maps").read_text()
"""


@pytest.mark.parametrize("variant", CPU_VARIANTS)
def test_threads_without_torch(cpu_variants, format, variant, tmp_path):
    """Without OpenMP, the library starts its own threads."""
    x = spread(1 << 19, seed=8)
    wire = cpu_variants[variant].quantize_pack(x, 1, format)
    (tmp_path / "x").write_bytes(x.numpy().tobytes())
    kernel = f"{variant}_quantize_pack_f32_{format.element}_{ABI}"
    arguments = (CpuKernels.path, kernel, tmp_path, x.numel(), x.numel() // BLOCK)
    subprocess.run([sys.executable, "-S", "-c", WITHOUT_TORCH, *map(str, arguments), str(wire.numel())], check=True)
    assert (tmp_path / "wire").read_bytes() == wire.numpy().tobytes()
