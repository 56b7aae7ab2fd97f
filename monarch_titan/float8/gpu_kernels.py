"""The FP8 kernels on a GPU, launched on torch's current stream.

AMD GPUs load machine code; NVIDIA GPUs load PTX, which the driver compiles. A code object is loaded on the first call
of its operation on each device, so run an operation once before capturing it in a graph.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from ctypes import c_void_p

import torch

from monarch_titan.float8 import compiled
from monarch_titan.float8.driver import CudaDriver, GpuDriver, HipDriver
from monarch_titan.float8.format import BLOCK
from monarch_titan.float8.kernels import Float8Kernels, KernelArguments
from monarch_titan.kernels.build import ABI

# Threads per workgroup, and the blocks it processes. Must match kernels/include/target.h.
THREADS = 256
TEAMS = 32

MAX_BLOCKS = (2**32 - 1) // THREADS * TEAMS
"""Blocks of the largest grid: AMD's dispatch packet counts its threads in 32 bits."""


class KernelLauncher(Float8Kernels):
    """The kernels on one GPU. Use :meth:`on` to create one for a torch device.

    Args:
        driver: the device's driver.
        architecture: ``gfx942``, ``sm_90``, ...
        units: the device's compute units or multiprocessors. The grid does not depend on them.
        stream: returns the handle of the stream to launch on.
        images: operation -> its code object for the architecture.

    Raises DriverError for a call that the driver refuses, and ValueError for more than ``MAX_BLOCKS`` blocks.
    """

    def __init__(
        self,
        driver: GpuDriver,
        architecture: str,
        units: int,
        stream: Callable[[], int],
        images: Mapping[str, bytes],
    ) -> None:
        self.driver = driver
        self.architecture = architecture
        self.units = units
        self.stream = stream
        self.images = images

    @classmethod
    def on(cls, device: torch.device) -> KernelLauncher:
        """Create the launcher for a ``cuda`` device (CUDA or ROCm). Raises NoCodeObjects."""
        properties = torch.cuda.get_device_properties(device)
        if torch.version.hip:
            driver = HipDriver(device.index)
            architecture = properties.gcnArchName.split(":")[0]
        else:
            driver = CudaDriver(device.index)
            architecture = f"sm_{properties.major}{properties.minor}"
        return cls(
            driver,
            architecture,
            properties.multi_processor_count,
            lambda: torch.cuda.current_stream(device).cuda_stream,
            compiled.code(architecture),
        )

    @functools.cache  # noqa: B019 (a launcher lives as long as the process)
    def module(self, operation: str) -> c_void_p:
        return self.driver.load(self.images[operation], operation)

    @functools.cache  # noqa: B019
    def function(self, operation: str, kernel: str) -> c_void_p:
        return self.driver.find(self.module(operation), f"{kernel}_{ABI}")

    def launch(self, kernel: str, operation: KernelArguments) -> None:
        if operation.blocks == 0:
            return  # drivers reject an empty grid
        if operation.blocks > MAX_BLOCKS:
            raise ValueError(
                f"{operation.name} takes at most {MAX_BLOCKS * BLOCK:,} elements on a GPU, got "
                f"{operation.blocks * BLOCK:,} with the padding of its blocks."
            )
        groups = -(-operation.blocks // TEAMS)
        with self.driver.selected(kernel):
            function = self.function(operation.name, kernel)
            self.driver.launch(function, groups, THREADS, operation, self.stream(), kernel)
