"""Environment variables that GPU models need.

The table has only settings without which training fails or is wrong, no tuning. It goes by architecture, so that a new
model with a known chip is covered. All of NVIDIA's GPUs count as one.

What the last two cost in speed is not measured. With ``HSA_NO_SCRATCH_RECLAIM=1``, kernels keep their scratch memory.
RCCL accepts 0 from MEC firmware 177 on gfx942, and 24 on gfx950. Before ROCm 10.0, expandable segments can need a file
descriptor for each 20 MiB, and on a Radeon they have caused NaN losses.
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

INSTINCT = ("gfx90a", "gfx942", "gfx950")

BUFFER_OPS = "AMDGCN_USE_BUFFER_OPS"


class GpuVariable(NamedTuple):
    """A default for the GPUs of some architectures."""

    name: str
    value: str
    architectures: tuple[str, ...]
    reason: str
    source: str
    other_names: tuple[str, ...] = ()
    """Names under which the user may have set it, and which take precedence."""

    def current(self) -> tuple[str, str]:
        """Return the name and the value that apply in this process."""
        name = next((name for name in self.other_names if name in os.environ), self.name)
        return name, os.environ.get(name, self.value)


VARIABLES = (
    GpuVariable(
        "PYTORCH_ALLOC_CONF",
        "expandable_segments:True",
        (NVIDIA,),  # ROCm can hang with them on an older driver: ROCm/rocm-systems#9820
        "Activations of changing size fragment the memory without it",
        "TorchTitan's run_train.sh",
        other_names=("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF"),
    ),
    GpuVariable(
        "NCCL_GRAPH_REGISTER",
        "0",
        (NVIDIA, *INSTINCT),  # a user may turn expandable segments on
        "Collectives in a CUDA graph can hang if NCCL registers expandable segments",
        "https://github.com/pytorch/torchtitan/issues/3306",
    ),
    GpuVariable(
        "RCCL_WARP_SPEED_AUTO",
        "0",
        ("gfx950",),
        "RCCL's WarpSpeed can cause NaN losses",
        "https://github.com/AMD-AGI/Primus/pull/1178",
    ),
    GpuVariable(
        "HSA_NO_SCRATCH_RECLAIM",
        "1",
        ("gfx942", "gfx950"),
        "RCCL requires it with older firmware, and is slow or aborts without it",
        "validHsaScratchEnvSetting in RCCL's rccl_wrap.cc",
    ),
    GpuVariable(
        BUFFER_OPS,
        "0",
        ("gfx942",),
        "Triton's buffer stores can write wrong gradients",
        "https://github.com/AMD-AGI/Primus/pull/962",
    ),
    GpuVariable(
        "TORCHINDUCTOR_EMULATE_PRECISION_CASTS",
        "1",
        INSTINCT,
        "Compiled bf16 models can get NaN gradients without it",
        "https://github.com/AMD-AGI/Primus/pull/962",
    ),
)


def needed_variables() -> list[GpuVariable]:
    """Return the defaults for this host's GPUs, without initializing them."""
    present = {compiled.amd_architecture(), NVIDIA if NVIDIA_DRIVER.exists() else None}
    return [each for each in VARIABLES if present.intersection(each.architectures)]


def set_gpu_environment() -> None:
    """Set the variables that this host's GPUs need, unless they are set. Call it before a GPU is used."""
    for variable in needed_variables():
        os.environ.setdefault(*variable.current())
    upstream.key_compile_caches_by(BUFFER_OPS)
    # SLURM lists a job's GPUs in both variables. ROCm applies one after the other, which leaves none of GPUs 4 to 7.
    if CUDA in os.environ and os.environ[CUDA] == os.environ.get(ROCR) and upstream.rocm_version():
        del os.environ[CUDA]
