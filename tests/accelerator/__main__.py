"""Build the device's library into a folder, with what has torch find it. Takes a C++ compiler and a minute."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import torch
from torch.utils.cpp_extension import include_paths

from tests.accelerator import LIBRARY

NAME = "monarch-titan-sim"


def environment(devices: int) -> dict[str, str]:
    """Build the device for this torch, and return the variables with which a process has this many."""
    root = Path(__file__).parents[2]
    build(site := root / "build" / f"sim-{torch.__version__}")
    return {"PYTHONPATH": f"{site}{os.pathsep}{root}", "SIM_DEVICES": str(devices)}


def build(folder: Path) -> None:
    """Compile ``device.cpp`` and describe the device as a package that is installed in the folder, unless it is new."""
    source, libraries = Path(__file__).with_name("device.cpp"), Path(torch.__file__).parent / "lib"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w", encoding="ascii") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several test files need it
        built = folder / LIBRARY
        if not built.exists() or built.stat().st_mtime < max(source.stat().st_mtime, libraries.stat().st_mtime):
            _compile(source, libraries, folder)


def _compile(source: Path, libraries: Path, folder: Path) -> None:
    described = folder / f"{NAME.replace('-', '_')}-0.dist-info"
    described.mkdir(parents=True, exist_ok=True)
    (described / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {NAME}\nVersion: 0\n")
    (described / "entry_points.txt").write_text("[torch.backends]\nsim = tests.accelerator:autoload\n")
    command = [
        *("g++", "-shared", "-fPIC", "-std=c++20", "-O1", "-o", folder / LIBRARY, source),
        *(f"-isystem{path}" for path in include_paths()),
        *(f"-L{libraries}", f"-Wl,-rpath,{libraries}", "-ltorch_cpu", "-lc10"),
    ]
    subprocess.run([str(part) for part in command], check=True)


if __name__ == "__main__":
    build(Path(sys.argv[1]))
