"""Code objects of the FP8 operations: the package's own, or compiled when a GPU first needs them.

A wheel of ``make wheel`` has them. Any other installation compiles them in seconds and keeps them in a cache folder:
``MONARCH_TITAN_CACHE``, or ``~/.cache/monarch-titan``. The hosts that a run borrows use the run's folder, which all of
them see.

Which GPU this machine has, found out without touching it: a driver that was touched does not survive a fork.
"""

from __future__ import annotations

import fcntl
import functools
import hashlib
import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.kernels import build

PACKAGE = Path(__file__).parent / "lib"
SUFFIXES = (".hsaco", ".ptx")

CACHE = "MONARCH_TITAN_CACHE"
"""The variable with the cache folder."""


class NoCodeObjects(RuntimeError):
    """There is no code for a GPU, and none can be compiled."""


def code(architecture: str) -> dict[str, bytes]:
    """Operation -> the code object that a GPU of this architecture (``gfx942``, ``sm_90``) loads.

    Raises NoCodeObjects where it would have to be compiled and cannot be.
    """
    for folder in (PACKAGE, cache()):
        if found := images(folder, architecture):
            return found
    return images(_compile(architecture), architecture)


def check(architecture: str) -> None:
    """Raise NoCodeObjects if there is no code for a GPU and no compiler for it; compile nothing."""
    if not (images(PACKAGE, architecture) or images(cache(), architecture)):
        _compiler(architecture)


def images(folder: Path, architecture: str) -> dict[str, bytes]:
    """Operation -> its code object in a folder with a folder for each architecture; empty where none fits."""
    target = _target(architecture, architectures(folder))
    found = [path for path in (folder / target).glob("*") if path.suffix in SUFFIXES] if target else []
    return {path.stem: path.read_bytes() for path in found}


def architectures(folder: Path) -> list[str]:
    """The architectures that a folder has code objects for."""
    return sorted({path.parent.name for path in folder.glob("*/*") if path.suffix in SUFFIXES})


def cache() -> Path:
    """The folder of the code objects that were compiled from this version of the sources."""
    root = os.environ.get(CACHE) or os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "monarch-titan")
    return Path(root).expanduser() / "kernels" / _version()


@functools.cache
def _version() -> str:
    digest = hashlib.sha256()
    for source in build.sources():
        digest.update(source.read_bytes())
    return digest.hexdigest()[:16]


def _target(architecture: str, built: Sequence[str]) -> str | None:
    """The folder whose code a GPU runs: its own architecture's, or for NVIDIA's GPUs that of the newest older one."""
    if not architecture.startswith("sm_"):
        return architecture if architecture in built else None
    older = [name for name in built if name.startswith("sm_") and int(name[3:]) <= int(architecture[3:])]
    return max(older, key=lambda name: int(name[3:]), default=None)


def _compiler(architecture: str) -> str:
    """The architecture to compile for, for which this machine has a compiler."""
    if (target := _target(architecture, build.ARCHITECTURES)) is None:
        raise NoCodeObjects(f"FP8 operations run on {', '.join(build.ARCHITECTURES)} and newer, not on {architecture}.")
    try:
        build.gpu_compiler(target)
    except build.NoCompiler as missing:
        raise NoCodeObjects(
            f"FP8 operations have to be compiled for {architecture}, and there is no compiler: {missing} Install "
            "monarch_titan with its extra [kernels]: pip install '.[kernels]' in a clone."
        ) from missing
    return target


def _compile(architecture: str) -> Path:
    """Compile all operations into the cache, once for all processes that ask at the same time; the cache's folder."""
    target, folder = _compiler(architecture), cache()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with open(folder / f"{target}.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if target not in architectures(folder):
                with tempfile.TemporaryDirectory(dir=folder, prefix=".") as scratch:
                    build.build_gpu(target, Path(scratch))
                    os.rename(Path(scratch) / target, folder / target)
    except OSError as error:
        raise NoCodeObjects(f"{CACHE} must be a folder for compiled FP8 operations, got {folder}: {error}.") from error
    except build.BuildError as error:
        raise NoCodeObjects(f"FP8 operations could not be compiled for {architecture}: {error}") from error
    return folder


TOPOLOGY = Path("/sys/class/kfd/kfd/topology/nodes")
"""Where the kernel tells of AMD's GPUs."""

SMI = ("nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader")


def architecture() -> str | None:
    """Of the first one, as the folders of code are called: ``gfx942``, ``sm_90``; None where nobody says."""
    return _amds() or _nvidias()


def _amds() -> str | None:
    for properties in sorted(TOPOLOGY.glob("*/properties")):
        found = re.search(r"^gfx_target_version (\d+)$", properties.read_text(), re.MULTILINE)
        if found and (version := int(found[1])):  # a CPU has 0
            major, minor, stepping = version // 10000, version // 100 % 100, version % 100
            return f"gfx{major}{minor:x}{stepping:x}"
    return None


def _nvidias() -> str | None:
    try:
        said = subprocess.run(SMI, capture_output=True, text=True, timeout=30, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return None
    found = re.match(r"(\d+)\.(\d+)", said)
    return f"sm_{found[1]}{found[2]}" if found else None
