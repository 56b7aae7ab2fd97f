"""An accelerator for tests, ``sim``, made of the host's memory: see ``device.cpp``.

``python -m tests.simulators.accelerator`` builds it, and prints the variables with which torch loads it by itself.
"""

from __future__ import annotations

import os
from pathlib import Path

LIBRARY = "libsim.so"


def autoload() -> None:
    """What torch calls at the end of its own import."""
    if not int(os.environ.get("SIM_DEVICES") or 0):
        return
    import torch

    from tests.simulators.accelerator import device, group

    folder = next(Path(path) for path in os.environ["PYTHONPATH"].split(os.pathsep) if Path(path, LIBRARY).exists())
    torch.ops.load_library(str(folder / LIBRARY))
    torch.utils.rename_privateuse1_backend("sim")
    torch._register_device_module("sim", device)
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    torch.distributed.Backend.register_backend("sim", group.chosen(), devices=["sim"])
    # Torch 2.16 would attach its flight recorder, which takes no group that is written in Python.
    getattr(torch.distributed.distributed_c10d, "_FR_SELF_RECORDING_BACKENDS", set()).add("sim")
    device.install()
