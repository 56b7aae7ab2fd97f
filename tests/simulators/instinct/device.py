"""An MI325X as Python sees it, with the ROCm version in ``STAND_IN_ROCM``. As in AMD's image, ``amdsmi`` is missing."""

import ctypes
import os
from pathlib import Path
from types import SimpleNamespace

import torch

from monarch_titan import upstream
from tests.simulators.cuda.rocm_faults import BEHAVIOURS
from tests.simulators.instinct import AfterImport

MI325X = {
    "name": "AMD Instinct MI325X",
    "gcnArchName": "gfx942:sramecc+:xnack-",
    "major": 9,
    "minor": 4,
    "warp_size": 64,
    "multi_processor_count": 304,
    "max_threads_per_multi_processor": 2048,
    "regs_per_multiprocessor": 2**16,
    "shared_memory_per_block": 2**16,
}


def install():
    torch.version.cuda = None
    torch.version.rocm = os.environ["STAND_IN_ROCM"]
    torch.version.hip = "7.15.0" if torch.version.rocm.startswith("10.") else torch.version.rocm
    _replace_properties()
    _start_native_thread()
    for name in upstream.rocm_faults().keys() & BEHAVIOURS.keys():
        BEHAVIOURS[name]()
    topology = Path(os.environ["STAND_IN_TOPOLOGY"])
    AfterImport("monarch_titan.float8.compiled", lambda module: setattr(module, "TOPOLOGY", topology))
    AfterImport("monarch_titan.float8.driver", lambda module: setattr(module, "HipDriver", module.CudaDriver))
    AfterImport("triton", _target_gfx942)


def _replace_properties():
    of_stand_in = torch.cuda.get_device_properties

    def get_device_properties(device=None):
        found = of_stand_in(device)  # this starts the driver, as on a GPU
        values = {name: getattr(found, name) for name in dir(found) if not name.startswith("_")}
        if "STAND_IN_MEBIBYTES" in os.environ:  # ``check`` sizes its tests by the memory
            values["total_memory"] = int(os.environ["STAND_IN_MEBIBYTES"]) * 2**20
        return SimpleNamespace(**values | MI325X)

    torch.cuda.get_device_properties = get_device_properties


def _start_native_thread():
    """Leave an idle thread, as ROCm's profiler does when torch is imported."""
    libc = ctypes.CDLL(None)
    libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.pause, None)


def _target_gfx942(triton):
    target = triton.backends.compiler.GPUTarget("hip", "gfx942", MI325X["warp_size"])
    triton.runtime.driver.set_active(SimpleNamespace(get_current_target=lambda: target, get_current_device=lambda: 0))
