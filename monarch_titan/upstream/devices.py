"""Torch's accelerators, their drivers and the host's memory."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

NO_GPUS = {"CUDA_VISIBLE_DEVICES": "-1", "HIP_VISIBLE_DEVICES": "-1"}
"""The variables with which a process and its children train on the CPU."""


def accelerator() -> str | None:
    """Return torch's device type for the GPU (``cuda`` also for ROCm), or None on a host without one."""
    import torch

    if all(os.environ.get(name) == value for name, value in NO_GPUS.items()):  # torch may have counted them before
        return None
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return device.type if device is not None else None


def pin_memory(device: torch.device, address: int, size: int) -> str:
    """Register host memory with a device's driver, for direct copies. Returns the reason if that is not possible.

    Torch can only allocate new pinned memory. Its ``cudart`` also stands for HIP's runtime.
    """
    import torch

    if not hasattr(module := torch.get_device_module(device), "cudart"):
        return f"torch has no call for that on {device.type}"
    portable = 1
    index = module.current_device() if device.index is None else device.index

    def register() -> int:
        module.set_device(index)  # or the new thread would open GPU 0
        return int(module.cudart().cudaHostRegister(address, size, portable))

    # A refusal stays the last error of its thread, and torch would raise it after that thread's next kernel.
    with ThreadPoolExecutor(1, "pinning") as thread:
        code = thread.submit(register).result()
    return f"the driver's error {code}" if code else ""


def unpin_memory(device: torch.device, address: int) -> None:
    """Undo ``pin_memory``."""
    import torch

    torch.get_device_module(device).cudart().cudaHostUnregister(address)


def use_huge_pages() -> None:
    """Make torch put large CPU tensors in huge pages, unless the user has decided. Call it before any tensor exists.

    Each step allocates its gradients again. With huge pages, a step has a third to a tenth as many page faults.
    """
    import torch

    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    torch.empty(1)  # torch 2.13 reads the variable at its first allocation, and a fork gets another environment


def copy_all(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
    """Copy many small tensors with one launch. The operators for lists of tensors have no public names."""
    import torch

    torch._foreach_copy_(targets, sources)


def zero_all(tensors: list[torch.Tensor]) -> None:
    """Clear any number of small tensors with one launch."""
    import torch

    if tensors:
        torch._foreach_zero_(tensors)
