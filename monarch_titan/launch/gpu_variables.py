"""Environment variables that GPU models need.

The table has only settings without which training fails or is wrong, no tuning. It goes by architecture, so that a new
model with a known chip is covered. NVIDIA's GPUs have no entry.
"""

from __future__ import annotations

import importlib.util
import os
from pathlib import Path
from typing import NamedTuple

from monarch_titan.float8 import compiled

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


class Variable(NamedTuple):
    """A default for the GPUs of some architectures."""

    name: str
    value: str
    architectures: tuple[str, ...]
    reason: str
    source: str


VARIABLES = (
    Variable(
        "RCCL_WARP_SPEED_AUTO",
        "0",
        ("gfx950",),
        "RCCL's WarpSpeed can cause NaN losses",
        "https://github.com/AMD-AGI/Primus/pull/1178",
    ),
    Variable(
        "HSA_NO_SCRATCH_RECLAIM",
        "1",
        ("gfx942", "gfx950"),
        "RCCL requires it with older firmware, and is slow or aborts without it",
        "validHsaScratchEnvSetting in RCCL's rccl_wrap.cc",
    ),
)


def needed_variables() -> list[Variable]:
    """Return the defaults for this host's GPUs, without initializing them."""
    architecture = compiled.amd_architecture()
    return [variable for variable in VARIABLES if architecture in variable.architectures]


def set_gpu_environment() -> None:
    """Set the variables that this host's GPUs need, unless they are set. Call it before a GPU is used."""
    for variable in needed_variables():
        os.environ.setdefault(variable.name, variable.value)
    # SLURM lists a job's GPUs in both variables. ROCm applies one after the other, which leaves none of GPUs 4 to 7.
    if CUDA in os.environ and os.environ[CUDA] == os.environ.get(ROCR) and _torch_uses_rocm():
        del os.environ[CUDA]


def _torch_uses_rocm() -> bool:
    """Return whether torch is a ROCm build, without importing it."""
    spec = importlib.util.find_spec("torch")
    return bool(spec and spec.origin and (Path(spec.origin).parent / "lib" / "libtorch_hip.so").exists())
