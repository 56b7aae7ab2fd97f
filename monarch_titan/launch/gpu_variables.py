"""Environment variables that GPU models need.

The table has only settings without which training fails or is wrong, no tuning. It goes by architecture, so that a new
model with a known chip is covered. All of NVIDIA's GPUs count as one.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from monarch_titan import upstream
from monarch_titan.float8 import compiled

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"
ROCR = "ROCR_VISIBLE_DEVICES"

NVIDIA = "NVIDIA"
NVIDIA_DRIVER = Path("/proc/driver/nvidia")
"""The folder by which NVIDIA's GPUs are detected. Every command does so, and must not wait for nvidia-smi."""

EXPANDABLE = (NVIDIA, "gfx90a", "gfx942", "gfx950")
"""The GPUs that get expandable segments. On a Radeon, they have caused NaN losses: pytorch/pytorch#195202."""


class Variable(NamedTuple):
    """A default for the GPUs of some architectures."""

    name: str
    value: str
    architectures: tuple[str, ...]
    reason: str
    source: str
    other_names: tuple[str, ...] = ()
    """Names under which the user may have set it, and which take precedence."""
    unless: str = ""
    """The name of a fault in ``upstream.ROCM_FAULTS`` with which this default does harm."""

    def current(self) -> tuple[str, str]:
        """Return the name and the value that apply in this process."""
        name = next((name for name in self.other_names if name in os.environ), self.name)
        return name, os.environ.get(name, self.value)


VARIABLES = (
    Variable(
        "PYTORCH_ALLOC_CONF",
        "expandable_segments:True",
        EXPANDABLE,
        "Activations of changing size fragment the memory without it",
        "TorchTitan's run_train.sh",
        other_names=("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF"),
        unless="file descriptors",
    ),
    Variable(
        "NCCL_GRAPH_REGISTER",
        "0",
        EXPANDABLE,
        "Collectives in a CUDA graph can hang if NCCL registers expandable segments",
        "https://github.com/pytorch/torchtitan/issues/3306",
    ),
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
    present = {compiled.amd_architecture(), NVIDIA if NVIDIA_DRIVER.exists() else None}
    faults = upstream.rocm_faults()
    return [each for each in VARIABLES if present.intersection(each.architectures) and each.unless not in faults]


def set_gpu_environment() -> None:
    """Set the variables that this host's GPUs need, unless they are set. Call it before a GPU is used."""
    for variable in needed_variables():
        os.environ.setdefault(*variable.current())
    # SLURM lists a job's GPUs in both variables. ROCm applies one after the other, which leaves none of GPUs 4 to 7.
    if CUDA in os.environ and os.environ[CUDA] == os.environ.get(ROCR) and upstream.rocm_version():
        del os.environ[CUDA]
