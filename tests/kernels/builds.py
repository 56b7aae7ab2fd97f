"""Test builds of the kernels, and their Python wrappers."""

from __future__ import annotations

import ctypes
import functools
import runpy
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch

from monarch_titan.float8.kernels import POINTER, U32, Library, Operation

HERE = Path(__file__).parent
KERNELS = HERE.parents[1] / "kernels"
BUILD = runpy.run_path(str(KERNELS / "build.py"))

FLAVOURS = {"ocp": (), "fnuz": ("-DMT_FNUZ",)}
"""Compiler flags for the FP8 conversion instructions of gfx950 (OCP) and gfx942 (FNUZ)."""

SOFT = "soft"
"""The flavour of GPUs without FP8 instructions."""

SANITIZERS = ("-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-g1", "-O0")

# Little optimization: it compiles faster, and the fibers identify calls by address, so calls must not be merged.
FIBER_FLAGS = ("-Og", "-DMT_FIBERS", "-DMT_VARIANT=fibers", f"-I{HERE}", f"-I{KERNELS / 'include'}", "-shared")


def fibers_library(folder: Path, flavour: str) -> Path:
    return folder / f"fibers_{flavour}.so"


def build_fibers(folder: Path, flags: Sequence[str] = (), flavours: Sequence[str] = (*FLAVOURS, SOFT)) -> None:
    """Compile the GPU code for fibers, one library per flavour. Raises BuildError."""

    def build(flavour: str) -> None:
        options = (*BUILD["CPU_FLAGS"], *FIBER_FLAGS, *FLAVOURS.get(flavour, ("-DMT_SOFT",)), *flags)
        BUILD["run"](BUILD["compiler"](), *options, HERE / "fibers.cpp", "-o", fibers_library(folder, flavour))

    folder.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor() as pool:
        list(pool.map(build, flavours))


def sanitizer_runtime() -> Path | None:
    """Find the AddressSanitizer runtime, which an uninstrumented program must preload."""
    result = subprocess.run(
        [BUILD["compiler"](), "-print-file-name=libasan.so"], capture_output=True, text=True, check=True
    )
    runtime = Path(result.stdout.strip())
    return runtime if runtime.is_absolute() else None


class Divergence(Exception):
    """Threads diverged at a team operation or barrier; the message says where."""


class Fibers(Library):
    """The operations as a GPU of that flavour runs them: ``launch`` raises Divergence."""

    groups = 2
    """Number of workgroups, small enough that each loops over several blocks."""

    def __init__(self, folder: Path, flavour: str) -> None:
        self.library = ctypes.CDLL(str(fibers_library(folder, flavour)))
        self.variant = f"fibers_{flavour}"

    def launch(self, name: str, operation: Operation) -> None:
        kernel = getattr(self.library, name)
        kernel.argtypes, kernel.restype = (POINTER, U32), ctypes.c_char_p
        fault = kernel(ctypes.byref(operation), self.groups)
        if fault is not None:
            raise Divergence(fault.decode())

    def encode(self, values: torch.Tensor) -> torch.Tensor:
        """Apply the emulated conversion instruction to fp32 values."""
        convert = self.library.encode_e4m3
        convert.argtypes, convert.restype = (ctypes.c_float,), ctypes.c_uint8
        return torch.tensor([convert(value) for value in values.tolist()], dtype=torch.uint8)

    def decode(self, codes: torch.Tensor) -> torch.Tensor:
        convert = self.library.decode_e4m3
        convert.argtypes, convert.restype = (ctypes.c_uint8,), ctypes.c_float
        return torch.tensor([convert(code) for code in codes.tolist()])


@functools.cache
def has_compiler() -> bool:
    try:
        BUILD["compiler"]()
    except BUILD["NoCompiler"]:
        return False
    return True
