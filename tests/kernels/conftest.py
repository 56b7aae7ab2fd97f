"""Fixtures that build the kernels once per session."""

from __future__ import annotations

import ctypes
import functools
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from monarch_titan.float8 import compiled
from monarch_titan.float8.kernels import CpuKernels
from tests.simulators.driver import stand_in
from tests.simulators.machine.gpu import Gpu, Interpreter
from tests.support.kernels import builds

BUILT = os.environ.get("MONARCH_TITAN_TEST_LIBRARIES")
"""Folder of prebuilt libraries, with which test_sanitizers.py reruns other tests."""

if BUILT:
    CpuKernels.path = Path(BUILT) / CpuKernels.path.name


@pytest.fixture(scope="session", autouse=True)
def cpu_library() -> None:
    """Rebuild the CPU library if it is older than its sources. Without a compiler, its tests are skipped."""
    newest = max(path.stat().st_mtime for path in builds.BUILD["sources"]())
    built = CpuKernels.path.exists() and CpuKernels.path.stat().st_mtime >= newest
    if not BUILT and not built and builds.has_compiler():
        builds.BUILD["build_cpu"](CpuKernels.path.parent)


@pytest.fixture(scope="session")
def built(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A function that compiles for a GPU, once, and returns a folder like the package's ``lib``, with listings."""
    folder = tmp_path_factory.mktemp("gpu")

    @functools.cache
    def build(architecture: str) -> Path:
        builds.gpu_compiler(architecture)
        builds.BUILD["build_gpu"](architecture, folder, listings=folder)
        return folder

    return build


@pytest.fixture(scope="session")
def gpu(request: pytest.FixtureRequest, built: Callable[[str], Path]) -> Gpu:
    """The machine code of the architecture that is its parameter, in an interpreter."""
    return Gpu(Interpreter(request.param), compiled.images(built(request.param), request.param))


@pytest.fixture(scope="session")
def driver_library(tmp_path_factory: pytest.TempPathFactory) -> ctypes.CDLL:
    """A stand-in for a GPU's driver."""
    if not builds.has_compiler():
        pytest.skip("there is no C++ compiler to build the stand-in driver with")
    return stand_in.build_driver(tmp_path_factory.mktemp("driver"))


@pytest.fixture(scope="session", autouse=True)
def one_thread() -> None:
    """Use one thread: with small tensors on a busy host, torch's threads would mostly wait for each other."""
    torch.set_num_threads(1)
