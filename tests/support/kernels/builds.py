"""Test builds of the kernels."""

from __future__ import annotations

import functools
import re
import runpy
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT

HERE = Path(__file__).parent
KERNELS = ROOT / "kernels"
BUILD = runpy.run_path(str(KERNELS / "build.py"))

ARCHITECTURES = BUILD["ARCHITECTURES"]
AMD = [architecture for architecture in ARCHITECTURES if architecture not in BUILD["PTX"]]

OPERATIONS = [path.stem for path in BUILD["operations"]()]


def names(operation: str) -> list[str]:
    """The kernels that a file defines."""
    return re.findall(r"^MT_KERNEL\((\w+),", (KERNELS / f"{operation}.hip").read_text(), flags=re.MULTILINE)


KERNEL_NAMES = sorted(name for operation in OPERATIONS for name in names(operation))

SANITIZERS = ("-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-g1", "-O0")


def gpu_compiler(architecture: str, build: dict[str, Any] = BUILD) -> Callable[[str, Path, Path, Path], Path]:
    """Return the function of a build script that compiles one file, or end the test if the compiler is missing."""
    try:
        return build["gpu_compiler"](architecture)
    except build["NoCompiler"] as error:
        pytest.skip(str(error))


def compile_file(architecture: str, source: Path, folder: Path, build: dict[str, Any] = BUILD) -> bytes:
    """Return the code object of one file, compiled in ``folder`` with the headers beside a build script."""
    return gpu_compiler(architecture, build)(architecture, source, folder, folder).read_bytes()


def sanitizer_runtime() -> Path | None:
    """Find the AddressSanitizer runtime, which an uninstrumented program must preload."""
    result = subprocess.run(
        [BUILD["compiler"](), "-print-file-name=libasan.so"], capture_output=True, text=True, check=True
    )
    runtime = Path(result.stdout.strip())
    return runtime if runtime.is_absolute() else None


@functools.cache
def has_compiler() -> bool:
    try:
        BUILD["compiler"]()
    except BUILD["NoCompiler"]:
        return False
    return True
