"""The programs and libraries that these tests need from outside the package."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

HIP = "MONARCH_TITAN_TEST_HIP"
"""Environment variable that names a conda environment with AMD's HIP runtime."""


def objdump() -> str:
    """Find the disassembler. Other versions print some operands differently, or do not know gfx950."""
    return shutil.which("llvm-objdump-22") or pytest.skip(
        "llvm-objdump-22 is not on the PATH: install Debian's llvm-22 or conda-forge's llvm-tools=22"
    )


def hip_prefix() -> Path:
    """Find the conda environment with AMD's HIP runtime."""
    prefix = os.environ.get(HIP)
    if not prefix or not Path(prefix, "lib", "libamdhip64.so").exists():
        pytest.skip(f"{HIP} must name the PREFIX of: micromamba create -p PREFIX -c conda-forge hip-runtime-amd=6.3.3")
    return Path(prefix).resolve()
