"""Libraries that the tests compile for the installed torch, and that torch loads by itself at the end of its import."""

from __future__ import annotations

import fcntl
import inspect
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import torch
from torch.utils.cpp_extension import include_paths

from tests.support import ROOT

TORCH_LIBRARIES = Path(torch.__file__).parent / "lib"
WITH_TORCH = (
    *(f"-isystem{path}" for path in include_paths()),
    *(f"-L{TORCH_LIBRARIES}", f"-Wl,-rpath,{TORCH_LIBRARIES}", "-ltorch_cpu", "-lc10"),
)
"""The compiler's arguments for a library that uses torch."""


def built(package: str, build: Callable[[Path], None]) -> Path:
    """Return the folder into which ``build`` has compiled a package of this folder, now unless the files there are new.

    With that folder and the repository's root in ``PYTHONPATH``, torch calls the package's ``autoload``.
    """
    folder = ROOT / "build" / f"{package}-{torch.__version__}"
    described = folder / f"tests_{package}-0.dist-info"
    described.mkdir(parents=True, exist_ok=True)
    simulators = Path(__file__).parent
    sources = [*simulators.glob(f"{package}/*.cpp"), *simulators.glob("*/*.h")]  # they share headers
    inputs = [TORCH_LIBRARIES, Path(inspect.getfile(build)), *sources]
    with (folder / "lock").open("w", encoding="ascii") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several test files need it
        entry = described / "entry_points.txt"
        if not entry.exists() or entry.stat().st_mtime < max(path.stat().st_mtime for path in inputs):
            build(folder)
            (described / "METADATA").write_text(f"Metadata-Version: 2.1\nName: tests-{package}\nVersion: 0\n")
            entry.write_text(f"[torch.backends]\n{package} = tests.simulators.{package}:autoload\n")
    return folder


def compile_library(output: Path, *arguments: object) -> None:
    subprocess.run(["g++", "-shared", "-fPIC", "-std=c++20", "-o", output, *map(str, arguments)], check=True)


def python_path(folder: Path) -> str:
    """Return the ``PYTHONPATH`` with which torch loads what ``built`` has put into a folder."""
    return os.pathsep.join(map(str, (folder, ROOT)))
