"""The builds for GPUs: reproducible, the same with ROCm's headers, and accepted by NVIDIA's own compiler."""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys
from pathlib import Path

import pytest

from monarch_titan.float8 import compiled
from monarch_titan.float8.compiled import images
from tests.support.kernels.builds import BUILD, KERNELS, OPERATIONS


@pytest.mark.slow
def test_ranks_that_compile_at_once_leave_one_build_with_the_same_bytes_as_another_build(built, tmp_path, monkeypatch):
    expected = images(built("gfx942"), "gfx942")
    monkeypatch.setenv(compiled.CACHE, str(tmp_path))
    program = f"""
from pathlib import Path
from monarch_titan.float8 import compiled
compiled.PACKAGE, build_gpu = Path({str(tmp_path / "package")!r}), compiled.build.build_gpu
compiled.build.build_gpu = lambda *arguments: print("compiling") or build_gpu(*arguments)
print(*sorted(compiled.code("gfx942")))
"""
    ranks = [subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) for _ in range(2)]
    outputs = [rank.communicate(timeout=300)[0] for rank in ranks]
    assert [output.removeprefix("compiling").split() for output in outputs] == [OPERATIONS, OPERATIONS]
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=300).split() == OPERATIONS
    assert [path.name for path in compiled.cache().iterdir() if path.is_dir()] == ["gfx942"]
    assert images(compiled.cache(), "gfx942") == expected


@pytest.mark.slow
@pytest.mark.not_in_ci
def test_rocms_own_headers_make_no_difference(built, tmp_path):
    """Compiling like hipcc, with the ROCm headers from triton, gives the same instructions. These two operations
    together call every helper function.
    """
    listings = built("gfx942") / "gfx942"
    headers = Path(importlib.util.find_spec("triton").origin).parent / "backends" / "amd" / "include"
    resources = Path(importlib.util.find_spec("ziglang").origin).parent / "lib"
    # Stub the clang headers that ziglang omits; the kernels use nothing from them.
    for name in ("__clang_cuda_math_forward_declares.h", "__clang_cuda_complex_builtins.h", *WRAPPERS):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    includes = ("-nogpuinc", "-nogpulib", "-resource-dir", resources, "-isystem", headers, "-isystem", tmp_path)
    flags = (*BUILD["HIP_FLAGS"], "-D__HIP_PLATFORM_AMD__", *includes, *BUILD["SOURCE_FLAGS"])
    for operation in ("quantize_pack_ef", "reduce_requant"):
        source, assembly = KERNELS / f"{operation}.hip", tmp_path / f"{operation}.s"
        clang = (sys.executable, "-m", "ziglang", "clang", "--offload-arch=gfx942")
        BUILD["run"](*clang, *flags, "-S", source, "-o", assembly)
        bare = listings / assembly.name
        assert instructions(assembly.read_text()) == instructions(bare.read_text()), operation


WRAPPERS = [f"include/cuda_wrappers/{name}" for name in ("algorithm", "complex", "new")]


def instructions(assembly: str) -> list[str]:
    lines = [line.split(";")[0].strip() for line in assembly.splitlines()]
    return [line for line in lines if line and not line.startswith(".")]


@pytest.mark.slow
@pytest.mark.parametrize("architecture, target", [("sm_80", "sm_80"), *((f"sm_{n}", "sm_89") for n in (89, 90, 100))])
@pytest.mark.not_in_ci
def test_nvidias_own_compiler_takes_the_code_and_spills_nothing(built, tmp_path, architecture, target):
    """Compiles the PTX as the driver does on first use."""
    folder = built(target) / target
    ptxas = Path(BUILD["nvcc"]()).with_name("ptxas")
    for operation in OPERATIONS:
        done = BUILD["run"](ptxas, f"-arch={architecture}", "-v", folder / f"{operation}.ptx", "-o", tmp_path / "cubin")
        report = done.stdout + done.stderr
        assert set(re.findall(r"(\d+) bytes (?:stack frame|spill stores|spill loads)", report)) == {"0"}, report
