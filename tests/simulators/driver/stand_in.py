"""The real launcher on a fake GPU driver, which runs kernels on the CPU.

It tests the calls of both drivers through a C library. Its modules are ELF images with only the kernels' names.
"""

from __future__ import annotations

import ctypes
import shutil
from pathlib import Path

from monarch_titan.float8 import driver
from monarch_titan.float8.compiled import images
from monarch_titan.float8.driver import CudaDriver, HipDriver
from monarch_titan.float8.gpu_kernels import KernelLauncher
from tests.support.kernels.builds import BUILD, OPERATIONS, names

STREAM = 0x7F00_1234_5678_9ABC
"""A stream handle that needs all 64 bits, to detect truncation."""


def build_driver(folder: Path) -> ctypes.CDLL:
    """Build the fake driver under the name of HIP's library."""
    flags = ("-std=c++17", "-O0", "-fPIC", "-shared", "-ffp-contract=off", "-Wall", "-Wextra", "-Wno-unknown-pragmas")
    source = Path(__file__).with_name("driver.cpp")
    target = folder / driver.HIP_LIBRARY
    BUILD["run"](BUILD["compiler"](), *flags, *BUILD["SOURCE_FLAGS"], source, "-o", target)
    library = ctypes.CDLL(str(target))
    library.driver_take_record.restype = ctypes.c_char_p
    return library


def build_images(folder: Path) -> None:
    """Fill a folder like the package's ``lib``, for three architectures, with images that have nothing but names."""
    for operation in OPERATIONS:
        symbols = [f"{name}_{BUILD['ABI']}{suffix}" for name in names(operation) for suffix in ("", ".kd")]
        assembly, image = folder / f"{operation}.s", folder / f"{operation}.so"
        assembly.write_text("".join(f'.globl "{symbol}"\n"{symbol}": .quad 0\n' for symbol in symbols))
        BUILD["run"](BUILD["compiler"](), "-shared", "-nostdlib", "-x", "assembler", assembly, "-o", image)
        for arch, suffix in (("gfx942", "hsaco"), ("gfx950", "hsaco"), ("sm_89", "ptx")):
            (folder / arch).mkdir(exist_ok=True)
            shutil.copy(image, folder / arch / f"{operation}.{suffix}")


class StandIn:
    """A launcher on the fake driver's second device, with a record of the driver calls."""

    def __init__(self, library: ctypes.CDLL, architecture: str, folder: Path) -> None:
        self.library, self.path = library, library._name
        library.driver_recover()
        make = CudaDriver if architecture.startswith("sm_") else HipDriver
        self.stream = STREAM
        self.launcher = KernelLauncher(
            make(1, self.path), architecture, 304, lambda: self.stream, images(folder, architecture)
        )
        self.record()

    def record(self) -> list[str]:
        """The driver's calls since it was last asked."""
        return self.library.driver_take_record().decode().splitlines()

    def launches(self) -> list[dict[str, str]]:
        calls = [line.split() for line in self.record() if "Launch" in line]
        return [{"kernel": name, **dict(item.split("=") for item in rest)} for _, name, *rest in calls]

    def fail(self, call: str, code: int) -> None:
        self.library.driver_fail(call.encode(), code)
