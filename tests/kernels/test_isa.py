"""The compiled GPU code: expected instructions, no spills and reproducible builds."""

from __future__ import annotations

import ctypes
import importlib.util
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from monarch_titan.float8 import compiled
from monarch_titan.float8.compiled import images
from monarch_titan.float8.format import ELEMENTS, Format
from monarch_titan.float8.kernels import Kernels, Operation
from tests.kernels.builds import BUILD, KERNELS
from tests.kernels.stand_in import OPERATIONS, StandIn, names

ARCHITECTURES = ["gfx90a", "gfx942", "gfx950"]
SOFT = ["gfx90a", "sm_80"]
"""GPUs without instructions for FP8."""

WRITERS = {"quantize_pack", "quantize_pack_ef", "reduce_requant", "quantize_rows"}
READERS = {"quantize_pack_ef", "reduce_segments", "reduce_requant", "unpack", "dequantize_rows"}


@dataclass(frozen=True)
class Kernel:
    name: str
    code: str
    resources: dict[str, int]


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One folder per architecture, with each operation's assembly, remarks and code object."""
    pytest.importorskip("ziglang", reason="its clang compiles for AMD's GPUs")
    folder = tmp_path_factory.mktemp("gpu")
    for arch in ARCHITECTURES:
        BUILD["build_gpu"](arch, folder, listings=folder)
    return folder


def kernels(built: Path, arch: str, operation: str) -> list[Kernel]:
    assembly = (built / arch / f"{operation}.s").read_text()
    remarks = (built / arch / f"{operation}.remarks").read_text()
    found = []
    for report in remarks.split("Function Name: ")[1:]:
        name = report.split()[0]
        code = assembly[assembly.index(f"\n{name}:") : assembly.index(f".size\t{name},")]
        resources = re.findall(r"remark: .*?\s+([\w ]+?)(?: \[[\w/]+\])?: (\d+) \[-R", report)
        found.append(Kernel(name, code.split(".section")[0], {key: int(value) for key, value in resources}))
    return found


@pytest.mark.parametrize("arch", ARCHITECTURES)
@pytest.mark.parametrize("operation", OPERATIONS)
def test_conversions_are_the_hardwares(built, arch, operation):
    for kernel in kernels(built, arch, operation):
        element = kernel.name.rsplit("_", 1)[1]
        if element == "int8" or arch in SOFT:
            assert "fp8" not in kernel.code and "bf8" not in kernel.code, kernel.name
            continue
        assert ("v_cvt_pk_fp8_f32" in kernel.code) == (operation in WRITERS), kernel.name
        assert ("v_cvt_pk_f32_fp8" in kernel.code) == (operation in READERS), kernel.name


@pytest.mark.parametrize("arch", ARCHITECTURES)
@pytest.mark.parametrize("operation", sorted(WRITERS))
def test_the_maximum_is_found_without_memory(built, arch, operation):
    for kernel in kernels(built, arch, operation):
        for step in (r"quad_perm:\[1,0,3,2\]", r"quad_perm:\[2,3,0,1\]", "row_half_mirror"):
            assert re.search(step, kernel.code), (kernel.name, step)
        assert "ds_" not in kernel.code and "s_barrier" not in kernel.code, kernel.name


@pytest.mark.parametrize("arch", ARCHITECTURES)
@pytest.mark.parametrize("operation", OPERATIONS)
def test_accesses_are_16_bytes(built, arch, operation):
    """Applies to whole, aligned blocks; the others take a scalar path."""
    for kernel in kernels(built, arch, operation):
        assert "global_load_dwordx4" in kernel.code and "global_store_dwordx4" in kernel.code, kernel.name


MOVED = {
    "quantize_pack": {"f32": 5, "bf16": 3},
    "quantize_pack_ef": {"f32": 13, "bf16": 11},
    "reduce_requant": {"": 2},
    "reduce_segments": {"": 5},
    "unpack": {"f32": 5, "bf16": 3},
}
"""Bytes per element without scales, as in each file's header. The compiler duplicates the other operations' loops."""


@pytest.mark.parametrize("arch", ARCHITECTURES)
@pytest.mark.parametrize("operation", MOVED)
def test_no_byte_is_moved_twice(built, arch, operation):
    """A lane has 16 elements: each access of 16 bytes moves one byte of each."""
    for kernel in kernels(built, arch, operation):
        dtype = kernel.name.removeprefix(operation).strip("_").rpartition("_")[0]
        accesses = re.findall("global_(?:load|store)_dwordx4", kernel.code)
        assert len(accesses) == MOVED[operation][dtype], kernel.name


@pytest.mark.parametrize("arch", ARCHITECTURES)
@pytest.mark.parametrize("operation", OPERATIONS)
def test_registers_suffice(built, arch, operation):
    """No kernel spills, and GPUs with FP8 instructions reach the occupancy stated in the file's header."""
    head = (KERNELS / f"{operation}.hip").read_text()
    vgprs, waves = map(int, re.search(r"VGPRs: at most (\d+), for (\d+) waves", head).groups())
    for kernel in kernels(built, arch, operation):
        assert kernel.resources["ScratchSize"] == 0 and "scratch_" not in kernel.code, kernel.name
        assert kernel.resources["SGPRs Spill"] == kernel.resources["VGPRs Spill"] == 0, kernel.name
        if arch not in SOFT:
            assert kernel.resources["VGPRs"] <= vgprs, kernel.name
            assert kernel.resources["Occupancy"] >= waves, kernel.name


@pytest.mark.slow
def test_ranks_compile_once_on_first_use_and_get_the_same_bytes_as_another_build(built, tmp_path, monkeypatch):
    monkeypatch.setenv(compiled.CACHE, str(tmp_path))
    program = f"""
from pathlib import Path
from monarch_titan.float8 import compiled
compiled.PACKAGE, build_gpu = Path({str(tmp_path / "package")!r}), compiled.build.build_gpu
compiled.build.build_gpu = lambda *arguments: print("compiling") or build_gpu(*arguments)
print(*sorted(compiled.code("gfx942")))
"""
    ranks = [subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) for _ in range(3)]
    outputs = sorted((rank.communicate(timeout=300)[0].split() for rank in ranks), key=len)
    assert outputs == [OPERATIONS, OPERATIONS, ["compiling", *OPERATIONS]]
    assert [path.name for path in compiled.cache().iterdir() if path.is_dir()] == ["gfx942"]
    assert images(compiled.cache(), "gfx942") == images(built, "gfx942")


@pytest.mark.parametrize("arch", ARCHITECTURES)
def test_arguments_are_as_long_as_the_launcher_packs_them(built, arch):
    for argument in leaves(Operation):
        assembly = (built / arch / f"{argument.name}.s").read_text()
        sizes = re.findall(r"\.kernarg_segment_size: (\d+)", assembly)
        assert {int(size) for size in sizes} == {ctypes.sizeof(argument)}, argument.name


@pytest.mark.parametrize("arch", ARCHITECTURES)
def test_code_objects_have_the_kernels_that_are_launched(built, arch, driver_library):
    """The launcher looks up every kernel in the real symbol tables."""
    gpu = StandIn(driver_library, arch, built)
    for dtype in (torch.float32, torch.bfloat16):
        for element in ELEMENTS:
            launch_everything(gpu.launcher, dtype, Format(element=element))
    assert {launch["kernel"] for launch in gpu.launches()} == {name for file in OPERATIONS for name in names(file)}


def launch_everything(kernels: Kernels, dtype: torch.dtype, format: Format) -> None:
    x, residual = torch.ones(128, dtype=dtype), torch.zeros(128)
    wire = kernels.quantize_pack(x, 1, format)
    kernels.quantize_pack_ef(x, residual, 1, format)
    kernels.unpack(wire, 128, dtype, format)
    kernels.reduce_segments(wire, 128, format)
    kernels.reduce_requant(wire, format)
    kernels.dequantize_rows(kernels.quantize_rows(x.view(1, 128), format), dtype, format)


def leaves(base: type[Operation]) -> list[type[Operation]]:
    """List the package's kernel argument structures."""
    found = [kind for kind in base.__subclasses__() if kind.__module__ == base.__module__]
    return found + [kind for parent in found for kind in leaves(parent)]


@pytest.mark.slow
def test_rocms_own_headers_make_no_difference(built, tmp_path):
    """Compiling like hipcc, with the ROCm headers from triton, gives the same instructions. These two operations
    together call every helper function.
    """
    headers = Path(importlib.util.find_spec("triton").origin).parent / "backends" / "amd" / "include"
    resources = Path(importlib.util.find_spec("ziglang").origin).parent / "lib"
    # Stub the clang headers that ziglang omits; the kernels use nothing from them.
    for name in ("__clang_cuda_math_forward_declares.h", "__clang_cuda_complex_builtins.h", *WRAPPERS):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    includes = ("-nogpuinc", "-nogpulib", "-resource-dir", resources, "-isystem", headers, "-isystem", tmp_path)
    flags = (*BUILD["HIP_FLAGS"], "-D__HIP_PLATFORM_AMD__", *includes, BUILD["INCLUDE"])
    for operation in ("quantize_pack_ef", "reduce_requant"):
        source, assembly = KERNELS / f"{operation}.hip", tmp_path / f"{operation}.s"
        clang = (sys.executable, "-m", "ziglang", "clang", "--offload-arch=gfx942")
        BUILD["run"](*clang, *flags, "-S", source, "-o", assembly)
        bare = built / "gfx942" / assembly.name
        assert instructions(assembly.read_text()) == instructions(bare.read_text()), operation


WRAPPERS = [f"include/cuda_wrappers/{name}" for name in ("algorithm", "complex", "new")]


def instructions(assembly: str) -> list[str]:
    lines = [line.split(";")[0].strip() for line in assembly.splitlines()]
    return [line for line in lines if line and not line.startswith(".")]


@pytest.fixture(scope="module")
def built_for_nvidia(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One PTX file per architecture with all operations, because nvcc spends most of its time starting up."""
    folder = tmp_path_factory.mktemp("nvidia")
    for arch in BUILD["PTX"]:
        try:
            build = BUILD["gpu_compiler"](arch)
        except BUILD["NoCompiler"] as missing:
            pytest.skip(str(missing))
        (folder / arch).mkdir()
        build(arch, KERNELS / "cpu" / "variant.cpp", folder / arch, folder)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("arch", BUILD["PTX"])
def test_nvidia(built_for_nvidia, arch):
    """The PTX meets the same requirements as the AMD code."""
    entries = (built_for_nvidia / arch / "variant.ptx").read_text().split(".visible .entry ")[1:]
    by_name = {re.match(r"\w+", code)[0]: code for code in entries}
    for argument in leaves(Operation):
        for name in names(argument.name):
            code = by_name[name]
            kind = name.rsplit("_", 1)[1]
            converts = kind == "e4m3" and arch not in SOFT
            assert (f"cvt.rn.satfinite.{kind}x2.f32" in code) == (argument.name in WRITERS and converts), name
            assert (f"cvt.rn.f16x2.{kind}x2" in code) == (argument.name in READERS and converts), name
            assert "ld.global.v4" in code and "st.global.v4" in code, name
            assert ".approx" not in code and "fma." not in code, name
            assert int(re.search(r"_param_0\[(\d+)\]", code)[1]) == ctypes.sizeof(argument), name


@pytest.mark.slow
@pytest.mark.parametrize("gpu", ["sm_80", "sm_89", "sm_90", "sm_100"])
def test_nvidias_own_compiler_takes_the_code_and_spills_nothing(built_for_nvidia, tmp_path, gpu):
    """Compiles the PTX as the driver does on first use."""
    ptx, ptxas = tmp_path / "all.ptx", Path(BUILD["nvcc"]()).with_name("ptxas")
    ptx.write_bytes(images(built_for_nvidia, gpu)["variant"])
    done = BUILD["run"](ptxas, f"-arch={gpu}", "-v", ptx, "-o", tmp_path / "cubin")
    report = done.stdout + done.stderr
    assert set(re.findall(r"(\d+) bytes (?:stack frame|spill stores|spill loads)", report)) == {"0"}, report
