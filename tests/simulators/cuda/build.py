"""The build of the stand-in for CUDA, which takes a C++ compiler and a minute."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from monarch_titan.float8 import compiled
from monarch_titan.kernels import build as kernels
from tests.simulators.torch_plugins import TORCH_LIBRARIES, WITH_TORCH, built, compile_library, python_path

SOURCES = Path(__file__).parent
PACKAGES = TORCH_LIBRARIES.parents[1]

NCCL = {
    "NCCL_SOCKET_IFNAME": "lo",
    # What nccl_kernels.cpp can run.
    "NCCL_ALGO": "Ring",
    "NCCL_PROTO": "Simple",
    "NCCL_P2P_LL_THRESHOLD": "0",
    "NCCL_MAX_NCHANNELS": "1",
    "NCCL_MAX_P2P_NCHANNELS": "1",
    "NCCL_ALLGATHERV_ENABLE": "0",
}


def environment(gpus: int) -> dict[str, str]:
    """Build the stand-in for this torch, and return the variables with which a process has this many GPUs."""
    folder = built("cuda", _build)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(compiled.CACHE, str(folder))
        (code := compiled.cache() / "sm_89").mkdir(parents=True, exist_ok=True)
    for source in kernels.sources():
        if source.suffix == ".hip":
            (code / f"{source.stem}.ptx").write_text(kernels.ABI)  # the driver runs STAND_IN_KERNELS instead
    return NCCL | {
        "LD_PRELOAD": str(folder / "libcuda.so.1"),
        "LD_LIBRARY_PATH": str(folder),
        "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": python_path(folder),
        compiled.CACHE: str(folder),
        "STAND_IN_GPUS": str(gpus),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus))),
        "STAND_IN_KERNELS": str(compiled.PACKAGE / kernels.LIBRARY),
        "STAND_IN_OPERATORS": str(folder / "operators.so"),
        "OMP_NUM_THREADS": "1",
        "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # or no process could fork after its imports
    }


def _build(folder: Path) -> None:
    # NVIDIA's headers include some of its compiler's, which come with Triton.
    headers = f"-isystem{PACKAGES}/nvidia/cu13/include", f"-idirafter{PACKAGES}/triton/backends/nvidia/include"
    sources = [source for source in SOURCES.glob("*.cpp") if source.stem != "operators"]
    linking = "-fvisibility=hidden", "-Wl,-Bsymbolic", "-Wl,-soname,libcuda.so.1"
    compile_library(folder / "libcuda.so.1", "-O2", *headers, *linking, *sources)
    (folder / "libnvidia-ml.so.1").unlink(missing_ok=True)
    (folder / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")
    (folder / "nvidia-smi").write_text("#!/bin/sh\necho 9.0\n")
    (folder / "nvidia-smi").chmod(0o755)
    compile_library(folder / "operators.so", "-O1", SOURCES / "operators.cpp", *WITH_TORCH)
