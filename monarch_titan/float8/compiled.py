"""GPU code objects for the FP8 operations: shipped with the package, or compiled on first use.

A wheel built by ``make wheel`` includes them. Other installations compile them in seconds and cache them in
``MONARCH_TITAN_CACHE`` or ``~/.cache/monarch-titan``. A cluster's host uses its own temporary folder.
"""

from __future__ import annotations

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
"""Environment variable that names the cache folder."""

TOPOLOGY = Path("/sys/class/kfd/kfd/topology/nodes")
"""The sysfs folder that describes AMD GPUs."""

SMI = ("nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader")


class NoCodeObjects(RuntimeError):
    """There is no code for a GPU, and none can be compiled."""


def code(architecture: str) -> dict[str, bytes]:
    """Return each operation's code object for an architecture such as ``gfx942`` or ``sm_90``.

    Raises NoCodeObjects if they are missing and cannot be compiled.
    """
    for folder in (PACKAGE, cache()):
        if objects := images(folder, architecture):
            return objects
    return images(_compile(architecture), architecture)


def check(architecture: str) -> None:
    """Raise NoCodeObjects if there is no code for a GPU and no compiler for it; compile nothing."""
    if not (images(PACKAGE, architecture) or images(cache(), architecture)):
        _compile_target(architecture)


def images(folder: Path, architecture: str) -> dict[str, bytes]:
    """Read each operation's code object from the matching architecture subfolder.

    The result is empty if none matches, or if its code was built for other arguments, as in an updated checkout.
    """
    target = _target(architecture, architectures(folder))
    paths = [path for path in (folder / target).glob("*") if path.suffix in SUFFIXES] if target else []
    objects = {path.stem: path.read_bytes() for path in paths}
    return objects if all(build.ABI.encode() in image for image in objects.values()) else {}


def architectures(folder: Path) -> list[str]:
    """List the architectures that a folder has code objects for."""
    return sorted({path.parent.name for path in folder.glob("*/*") if path.suffix in SUFFIXES})


def cache() -> Path:
    """Return the cache folder for this version of the kernel sources."""
    root = os.environ.get(CACHE) or os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "monarch-titan")
    return Path(root).expanduser() / "kernels" / _version()


@functools.cache
def _version() -> str:
    digest = hashlib.sha256()
    for source in build.sources():
        digest.update(source.read_bytes())
    return digest.hexdigest()[:16]


def _target(architecture: str, built: Sequence[str]) -> str | None:
    """Pick the build that a GPU can run: an exact match for AMD, the newest compatible one for NVIDIA."""
    if not architecture.startswith("sm_"):
        return architecture if architecture in built else None
    older = [name for name in built if name.startswith("sm_") and int(name[3:]) <= int(architecture[3:])]
    return max(older, key=lambda name: int(name[3:]), default=None)


def _compile_target(architecture: str) -> str:
    """Return the architecture to compile for. Raises NoCodeObjects if it is unsupported or has no compiler."""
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
    """Compile all operations into the cache and return its folder. Of concurrent builds, the first one stays."""
    target = _compile_target(architecture)
    folder = cache()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder, prefix=".") as scratch:
            build.build_gpu(target, Path(scratch))
            try:
                os.rename(Path(scratch) / target, folder / target)
            except OSError:
                if target not in architectures(folder):
                    raise
    except OSError as error:
        raise NoCodeObjects(f"{CACHE} must be a folder for compiled FP8 operations, got {folder}: {error}.") from error
    except build.BuildError as error:
        raise NoCodeObjects(f"FP8 operations could not be compiled for {architecture}: {error}") from error
    return folder


def architecture() -> str | None:
    """Return the architecture of this host's first GPU, such as ``gfx942`` or ``sm_90``, or None if unknown.

    Does not initialize the driver, which would not survive a fork.
    """
    return amd_architecture() or _nvidia_architecture()


def amd_architecture() -> str | None:
    """Return the architecture of the first AMD GPU that this process may use, if any."""
    for properties in sorted(TOPOLOGY.glob("*/properties")):
        try:
            match = re.search(r"^gfx_target_version (\d+)$", properties.read_text(), re.MULTILINE)
        except OSError:  # the kernel refuses GPUs outside our cgroup
            continue
        if match and (version := int(match[1])):  # a CPU has 0
            major = version // 10000
            minor = version // 100 % 100
            stepping = version % 100
            return f"gfx{major}{minor:x}{stepping:x}"
    return None


def _nvidia_architecture() -> str | None:
    try:
        output = subprocess.run(SMI, capture_output=True, text=True, timeout=30, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return None
    match = re.match(r"(\d+)\.(\d+)", output)
    return f"sm_{match[1]}{match[2]}" if match else None
