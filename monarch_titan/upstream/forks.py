"""Imports that leave a GPU's driver uninitialized, because it would not survive a fork.

Beside AMD's wheels, PyPI's ``amdsmi`` can hide all GPUs from torch: https://github.com/pytorch/pytorch/issues/186516
"""

from __future__ import annotations

import contextlib
import functools
import os
import select
import signal
import sys
from collections.abc import Callable, Generator
from typing import Any

from monarch_titan.upstream.devices import accelerator
from monarch_titan.upstream.linux import pidfd_open

_FAILED = 255


@contextlib.contextmanager
def gpus_counted_in_a_fork(seconds: float) -> Generator[None]:
    """Let a child process count the GPUs where torch would start the driver for that.

    Torch 2.13 and 2.16 count without the driver only through NVML or the module ``amdsmi``, which AMD's wheels and
    images keep outside ``sys.path``. The child's count respects permissions and ``*_VISIBLE_DEVICES``, unlike sysfs.

    Args:
        seconds: the child's time limit, after which this process asks the driver itself.
    """
    import torch

    if "monarch" in sys.modules:  # its threads rule out a fork anyway
        yield
        return
    name = "_device_count_amdsmi" if torch.version.hip else "_device_count_nvml"
    without_driver = getattr(torch.cuda, name)

    @functools.cache
    def count() -> int:
        found = without_driver()
        return found if found >= 0 else _in_a_fork(torch._C._cuda_getDeviceCount, seconds)

    setattr(torch.cuda, name, count)
    try:
        yield
    finally:
        setattr(torch.cuda, name, without_driver)


@contextlib.contextmanager
def gpu_described_as(architecture: str | None) -> Generator[None]:
    """Answer queries for the GPU's architecture, such as ``gfx942`` or ``sm_90``, without starting its driver.

    Importing TorchTitan imports torchao 0.18, which makes such queries. Other device properties still come from the
    driver. After the block all of them do, even if a module has kept a patched function or its result.
    """
    import torch
    import torch._dynamo.device_interface  # binds the real functions

    cuda: Any = torch.cuda
    if architecture is None or accelerator() != "cuda":
        yield
        return
    digits = architecture.removeprefix("gfx")[:-1] if architecture.startswith("gfx") else architecture[3:]
    known = {"gcnArchName": architecture, "major": int(digits[:-1]), "minor": int(digits[-1], 16)}
    properties = cuda.get_device_properties
    current = cuda.current_device

    class Properties:
        def __init__(self, device: Any = None) -> None:
            self._device = device

        def __getattr__(self, name: str) -> Any:
            return known[name] if name in known else getattr(properties(self._device), name)

    cuda.get_device_properties = Properties
    cuda.current_device = lambda: 0 if known else current()
    try:
        yield
    finally:
        cuda.get_device_properties = properties
        cuda.current_device = current
        known.clear()


def can_be_forked(seconds: float = 60.0) -> bool:
    """Return whether this process has left the GPU's driver uninitialized.

    Torch exposes this only in a child, through a private function.
    """
    import torch

    def is_untouched() -> bool:
        kind = accelerator()
        return kind is None or not torch.get_device_module(kind)._is_in_bad_fork()

    return _in_a_fork(is_untouched, seconds) == 1


def fork_computes_on_gpu(seconds: float) -> bool:
    """Return whether a fork of this process gets a right result from a GPU in time. False without a GPU.

    This decides whether a fork can do without a native thread, such as the one that ROCm's profiler starts at import.
    """
    import torch

    def computes() -> bool:
        kind = accelerator()
        return kind is not None and torch.ones(8, device=kind).sum().item() == 8

    return _in_a_fork(computes, seconds) == 1


def _in_a_fork(call: Callable[[], int], seconds: float) -> int:
    """Return the result, from 0 to 254, of a call in a child process. Negative if it fails or takes too long."""
    if not (child := os.fork()):
        try:
            os._exit(call())
        finally:
            os._exit(_FAILED)
    try:
        with open(pidfd_open(child), "rb") as ended:
            waiting = select.poll()
            waiting.register(ended)
            waiting.poll(1000 * seconds)
    finally:
        os.kill(child, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return -1 if code == _FAILED else code
