"""The build of the device's library, which takes a C++ compiler and a minute."""

from __future__ import annotations

from pathlib import Path

from tests.simulators.accelerator import LIBRARY
from tests.simulators.torch_plugins import WITH_TORCH, built, compile_library, python_path


def environment(devices: int) -> dict[str, str]:
    """Build the device for this torch, and return the variables with which a process has this many."""
    source = Path(__file__).with_name("device.cpp")
    folder = built("accelerator", lambda folder: compile_library(folder / LIBRARY, "-O1", source, *WITH_TORCH))
    return {"PYTHONPATH": python_path(folder), "SIM_DEVICES": str(devices), "CUDA_VISIBLE_DEVICES": ""}


if __name__ == "__main__":
    print(*(f"{name}={value}" for name, value in environment(1).items()))
