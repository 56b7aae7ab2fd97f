"""Build the kernels: ``python kernels/build.py`` for this host's CPU, ``--gpu gfx942 gfx950`` for GPUs too.

The build needs no torch. It writes to ``monarch_titan/float8/lib``, where the package looks for:

- the CPU library, built by a C++ compiler (``CXX``, g++ or clang++), in seconds;
- AMD code objects, built without ROCm by the clang in the PyPI package ``ziglang``, or by ROCm's hipcc if
  that package is not installed or ``--hipcc`` is given (not tried with a real ROCm yet);
- NVIDIA PTX, built by nvcc 12 or newer, for example from the PyPI package ``nvidia-cuda-nvcc``. The driver compiles it
  on first use. sm_89 and newer GPUs run the sm_89 build, which uses FP8 instructions; older ones run the sm_80 build.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

KERNELS = Path(__file__).resolve().parent
LIBRARY = "libmonarch_titan_cpu.so"
PACKAGE = KERNELS.parent if KERNELS.parent.name == "monarch_titan" else KERNELS.parent / "monarch_titan"
"""The package folder: this folder's parent when installed, its sibling in a clone."""
DEFAULT_OUTPUT = PACKAGE / "float8" / "lib"

ABI = "abi2"
"""Suffix of every kernel's symbol. Change it with the kernels' arguments or grid: code that was built from other
sources then lacks the symbols, and cannot run with arguments that it would misread."""

SOURCE_FLAGS = (f"-I{KERNELS / 'include'}", f"-DMT_ABI={ABI}")

# No fusing or reassociation, so that every variant gives the same bits. Only floating-point exceptions and errno, which
# nothing reads, are disabled.
CPU_FLAGS = (
    *(
        "-std=c++17",
        "-O3",
        "-fPIC",
        "-fvisibility=hidden",
        "-ffp-contract=off",
        "-fno-trapping-math",
        "-fno-math-errno",
    ),
    *("-Wall", "-Wextra", "-Werror", "-Wno-unknown-pragmas", "-Wno-psabi"),
)

# g++ would replace loops with memcpy, whose 16-byte stores stall the 32-byte loads that follow.
GXX_FLAGS = ("-fno-tree-loop-distribute-patterns",)

VARIANTS = {
    "portable": (),
    "avx2": ("-march=x86-64-v3", "-mtune=generic"),
    "avx512": ("-march=x86-64-v4", "-mtune=generic", "-mprefer-vector-width=512"),
}

# GPU kernels have no calls and no state, and their results must not depend on the compiler: see CPU_FLAGS.
HIP_FLAGS = (
    *("-x", "hip", "--offload-device-only", "-std=c++17", "-O3", "-ffp-contract=off", "-fno-gpu-rdc"),
    *("-fuse-cuid=none", "-mcode-object-version=5", "-Wall", "-Wextra", "-Werror", "-Wno-unused-command-line-argument"),
)

# For a clang without ROCm's headers and libraries. The remarks report each kernel's resource usage.
BARE_FLAGS = ("-DMT_BARE", "-nogpuinc", "-nogpulib", "-nostdinc", "-Rpass-analysis=kernel-resource-usage")

CUDA_FLAGS = ("-x", "cu", "-std=c++17", "-O3", "-fmad=false", "-Werror", "all-warnings")

PTX = {"sm_80": "7.8", "sm_89": "8.1"}
"""PTX version declared for each architecture instead of nvcc's own, so that older drivers accept the code."""

ARCHITECTURES = ("gfx90a", "gfx942", "gfx950", *PTX)
"""Architectures that ``make wheel`` compiles for."""


class BuildError(Exception):
    """The build failed; the message includes the compiler's output."""


class NoCompiler(BuildError):
    """A required compiler is not installed."""


def operations() -> list[Path]:
    """List the source file of each operation."""
    return sorted(KERNELS.glob("*.hip"))


def sources() -> list[Path]:
    """List all files that affect the build, including this one."""
    return sorted(path for path in KERNELS.rglob("*") if path.suffix in (".hip", ".h", ".cpp", ".py"))


def compiler() -> str:
    """Find the C++ compiler. Raises NoCompiler."""
    for candidate in (os.environ.get("CXX"), "g++", "c++", "clang++"):
        if candidate and shutil.which(candidate):
            return candidate
    raise NoCompiler("for CPUs, no C++ compiler was found: install g++ or clang++, or set CXX.")


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a compiler. Raises BuildError with its output if it fails."""
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise BuildError(f"{' '.join(map(str, command))}\n{done.stderr}")
    return done


def build_cpu(output: Path, more_flags: Sequence[str] = ()) -> list[Path]:
    """Build the CPU library in ``output``, with all variants for this CPU architecture. Raises BuildError."""
    cxx = compiler()
    is_clang = "__clang__" in run(cxx, "-dM", "-E", "-x", "c++", os.devnull).stdout
    common = (*CPU_FLAGS, *(() if is_clang else GXX_FLAGS), *more_flags)
    names = VARIANTS if platform.machine() in ("x86_64", "AMD64") else ["portable"]
    output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor() as pool:

        def compile_variant(name: str) -> Path:
            target = Path(scratch) / f"{name}.o"
            flags = (*VARIANTS[name], f"-DMT_VARIANT={name}", *SOURCE_FLAGS)
            run(cxx, *common, *flags, "-c", KERNELS / "cpu" / "variant.cpp", "-o", target)
            return target

        objects = list(pool.map(compile_variant, names))
        # Replace the file atomically, so that running processes keep the library they have loaded.
        staged = output / f".{LIBRARY}.{os.getpid()}"
        source = KERNELS / "cpu" / "launch.cpp"
        run(cxx, *common, "-shared", "-pthread", source, *objects, "-ldl", "-o", staged)
        staged.replace(output / LIBRARY)
    return [output / LIBRARY]


def build_gpu(arch: str, output: Path, *, listings: Path | None = None, hipcc: bool = False) -> list[Path]:
    """Build each operation's code object in ``output / arch``. Raises BuildError.

    Args:
        listings: folder for assembly and compiler remarks, also with a subfolder per architecture.
        hipcc: use hipcc even if ziglang is installed; hipcc writes no listings.
    """
    build = gpu_compiler(arch, hipcc)
    folder = output / arch
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(os.cpu_count()) as pool:
        listing_folder = (listings or Path(scratch)) / arch
        listing_folder.mkdir(parents=True, exist_ok=True)
        return list(pool.map(lambda source: build(arch, source, folder, listing_folder), operations()))


def gpu_compiler(arch: str, hipcc: bool = False) -> Callable[[str, Path, Path, Path], Path]:
    """Return the function that compiles for an architecture on this host. Raises NoCompiler."""
    if arch.startswith("sm_"):
        if arch not in PTX:
            raise BuildError(f"{arch} is not a build target; use {' or '.join(PTX)}.")
        program = nvcc()
        if program is None or int(re.findall(r"release (\d+)", run(program, "--version").stdout)[0]) < 12:
            raise NoCompiler(f"for {arch}, neither the PyPI package nvidia-cuda-nvcc nor nvcc 12 or newer was found.")
        return build_with_nvcc
    if importlib.util.find_spec("ziglang") and not hipcc:
        return build_with_ziglang
    if not shutil.which("hipcc"):
        raise NoCompiler(f"for {arch}, neither the PyPI package ziglang nor ROCm's hipcc was found.")
    return build_with_hipcc


def nvcc() -> str | None:
    """Find nvcc on the PATH or in its PyPI package."""
    if on_path := shutil.which("nvcc"):
        return on_path
    spec = importlib.util.find_spec("nvidia")
    folders = (spec.submodule_search_locations if spec else None) or []
    return next((str(program) for folder in folders for program in Path(folder).glob("cu*/bin/nvcc")), None)


def build_with_ziglang(arch: str, source: Path, folder: Path, listings: Path) -> Path:
    zig = (sys.executable, "-m", "ziglang")
    assembly, linked = listings / f"{source.stem}.s", folder / f"{source.stem}.hsaco"
    target = listings / f"{source.stem}.o"
    flags = (f"--offload-arch={arch}", *HIP_FLAGS, *BARE_FLAGS, *SOURCE_FLAGS)
    remarks = run(*zig, "clang", *flags, "-S", source, "-o", assembly)
    assembly.with_suffix(".remarks").write_text(remarks.stderr)
    machine = ("-target", "amdgcn-amd-amdhsa", f"-mcpu={arch}", "-x", "assembler")
    run(*zig, "clang", *machine, "-c", assembly, "-o", target)
    run(*zig, "ld.lld", "-shared", "-o", linked, target)
    return linked


def build_with_hipcc(arch: str, source: Path, folder: Path, listings: Path) -> Path:
    linked = folder / f"{source.stem}.hsaco"
    flags = (f"--offload-arch={arch}", "--no-gpu-bundle-output", *HIP_FLAGS, *SOURCE_FLAGS)
    run("hipcc", *flags, source, "-o", linked)
    return linked


def build_with_nvcc(arch: str, source: Path, folder: Path, listings: Path) -> Path:
    ptx = folder / f"{source.stem}.ptx"
    flags = (f"-arch={arch.replace('sm', 'compute')}", *CUDA_FLAGS, *SOURCE_FLAGS)
    run(nvcc() or "nvcc", *flags, "-ptx", source, "-o", ptx)
    code = ptx.read_text()
    ptx.write_text(re.sub(r"^\.version .*", f".version {PTX[arch]}", code, count=1, flags=re.MULTILINE))
    return ptx


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=DEFAULT_OUTPUT, help="output folder")
    parser.add_argument("--gpu", nargs="*", default=[], metavar="ARCH", help=", ".join(ARCHITECTURES))
    parser.add_argument("--listings", type=Path, help="folder for the assembly of code objects")
    parser.add_argument("--hipcc", action="store_true", help="compile for AMD GPUs with ROCm's compiler")
    options = parser.parse_args()
    try:
        built = build_cpu(options.output)
        for arch in options.gpu:
            built += build_gpu(arch, options.output, listings=options.listings, hipcc=options.hipcc)
    except BuildError as error:
        sys.exit(f"kernels/build.py: {error}")
    print(*built, sep="\n")


if __name__ == "__main__":
    main()
