"""GPUs made of the host's memory, on which a CUDA build of torch runs its own NCCL backend and NCCL's own library.

Real are torch's allocator, streams, events, process groups and watchdogs, TorchFT, and all of NCCL's host code: the
bootstrap, the proxy threads, the socket transport, errors and aborts. These files replace the rest:

    runtime.cpp, driver.cpp    the CUDA runtime, the driver and NVML; the package's kernels run as their CPU build
    nccl_library.cpp           connects NCCL to them, and ends a process that uses a communicator after its abort,
                               or polls it from two threads at once
    nccl_kernels.cpp           NCCL's device code, for the ring and the protocol "Simple"
    operators.cpp              torch's kernels, by those of the CPU
    rocm_faults.py             gives NCCL the faults of RCCL's versions

``build.environment`` compiles them, and returns the variables with which a process has such GPUs. ``STAND_IN_MEMORY``
gives the bytes of each, and ``STAND_IN_LARGEST_PIN`` the bytes beyond which the driver refuses to pin host memory.

Torch's checks are part of its kernels' callers, so they are replaced too:

    restored     the thread's last error after a launch; all tensors on one GPU; the driver's refusal of memory beyond
                 the GPU's, of a page that is pinned twice, and of a copy that is pinned in part; the wait for all
                 streams when one of the package's modules is loaded
    the CPU's    shapes, dtypes and indices. A wrong index raises at once, and not at a later wait
    missing      dtypes, alignments and sizes that only a GPU's kernel refuses; the warnings about kernels that are not
                 deterministic; the limits of a grid. They exist only within the code that launches the real kernel
"""

from __future__ import annotations

import os
import platform
import warnings


def is_possible() -> bool:
    """Return whether this machine and this build of torch can have such GPUs."""
    import torch

    return torch.version.cuda is not None and platform.machine() == "x86_64"


def autoload() -> None:
    """Replace torch's kernels. Torch calls this at the end of its own import."""
    import torch

    with warnings.catch_warnings(action="ignore"):  # about replaced kernels
        torch.ops.load_library(os.environ["STAND_IN_OPERATORS"])
    if "STAND_IN_ROCM" in os.environ:
        from tests.simulators import instinct

        instinct.install()
