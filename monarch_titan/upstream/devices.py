"""Torch's accelerators, their drivers, the host's memory and the compilers' caches."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


def accelerator() -> str | None:
    """Return torch's device type for the GPU (``cuda`` also for ROCm), or None on a host without one."""
    import torch

    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return device.type if device is not None else None


def can_be_forked() -> bool:
    """Return whether a fork of this process can use the GPU, which requires an uninitialised driver.

    Torch exposes this only in the child, through a private function.
    """
    import torch

    if (kind := accelerator()) is None:
        return True
    module = torch.get_device_module(kind)
    if not (child := os.fork()):
        os._exit(bool(module._is_in_bad_fork()))
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def hide_accelerators() -> None:
    """Make this process and its children train on the CPU. Call it before torch is imported."""
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["HIP_VISIBLE_DEVICES"] = "-1"


@contextlib.contextmanager
def gpu_described_as(architecture: str | None) -> Generator[None]:
    """Answer questions for the GPU's architecture, such as ``gfx942`` or ``sm_90``, without starting its driver.

    Importing TorchTitan imports torchao 0.18, which asks them. Any other question still goes to the driver. So do all
    questions after the block, also through a function or an answer that a module has kept.
    """
    import torch
    import torch._dynamo.device_interface  # binds the real functions

    cuda: Any = torch.cuda
    if architecture is None or accelerator() != "cuda":
        yield
        return
    digits = architecture.removeprefix("gfx")[:-1] if architecture.startswith("gfx") else architecture[3:]
    known = {"gcnArchName": architecture, "major": int(digits[:-1]), "minor": int(digits[-1], 16)}
    properties, current = cuda.get_device_properties, cuda.current_device

    class Properties:
        def __init__(self, device: Any = None) -> None:
            self._device = device

        def __getattr__(self, name: str) -> Any:
            return known[name] if name in known else getattr(properties(self._device), name)

    cuda.get_device_properties, cuda.current_device = Properties, lambda: 0 if known else current()
    try:
        yield
    finally:
        cuda.get_device_properties, cuda.current_device = properties, current
        known.clear()


def share_compile_caches(environment: dict[str, str], folder: str) -> None:
    """Put the caches of torch.compile and Triton into a folder, unless the user has chosen others.

    Torch writes its own default into the environment, from where a cluster's jobs inherit it.
    """
    name = "TORCHINDUCTOR_CACHE_DIR"
    if os.path.basename(environment.get(name, "torchinductor_")).startswith("torchinductor_"):
        environment[name] = os.path.join(folder, "inductor")
    environment.setdefault("TRITON_CACHE_DIR", os.path.join(folder, "triton"))
    environment.setdefault("TRITON_CACHE_AUTOTUNING", "1")


def pin_memory(device: torch.device, address: int, size: int) -> str:
    """Register host memory with a device's driver, for direct copies. Returns the reason if that is not possible.

    Torch can only allocate new pinned memory. Its ``cudart`` also stands for HIP's runtime.
    """
    import torch

    if not hasattr(module := torch.get_device_module(device), "cudart"):
        return f"torch has no call for that on {device.type}"
    portable = 1
    code = int(module.cudart().cudaHostRegister(address, size, portable))
    return f"the driver's error {code}" if code else ""


def unpin_memory(device: torch.device, address: int) -> None:
    """Undo ``pin_memory``."""
    import torch

    torch.get_device_module(device).cudart().cudaHostUnregister(address)


def use_huge_pages() -> None:
    """Make torch put large CPU tensors in huge pages, unless the user has decided. Call it before any tensor exists.

    Each step allocates its gradients again, and then has a third to a tenth of the page faults.
    """
    import torch

    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    torch.empty(1)  # torch 2.13 reads the variable at its first allocation, and a fork gets another environment
