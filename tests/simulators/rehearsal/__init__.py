"""The memory of one rank of a recipe at its full size, without a GPU, as a check of the estimates.

python -m tests.simulators.rehearsal RECIPE [KEY=VALUE ...] [--host-tb 1]

The trainer, TorchTitan, FSDP, TorchFT's manager and the store are the real ones. The device, ``sim``, only counts
bytes: its large tensors have shapes and no contents, and its process groups have no other ranks. ``stand_ins`` lists
what else is replaced. Nothing is compiled. ``host`` counts the memory of the host.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

LIBRARY = "libsim.so"


def rehearse(recipe, *options, layers=0, host_bytes=0, failures=False):
    """Return the counts of ``tests.simulators.rehearsal.rank``.

    Args:
        host_bytes: the host's free memory, instead of that of the usual host of the GPU.
        failures: play ``slow_readers`` and then ``returning``.
    """
    job = {"recipe": recipe, "options": options, "layers": layers, "host_bytes": host_bytes}
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # socket paths must be short
        folder = Path(name)
        counts = _play(folder, job, "slow_readers" if failures else "steps_and_healing")
        if failures:
            shutil.rmtree(folder / "run")
            counts["host"]["returning"] = _play(folder, job, "returning")["host"]["returning"]
    return counts


def _play(folder, job, scene):
    from tests.simulators.torch_plugins import WITH_TORCH, built, compile_library, python_path  # they import torch

    source = Path(__file__).with_name("device.cpp")
    build = built("rehearsal", lambda build: compile_library(build / LIBRARY, "-O1", source, *WITH_TORCH))
    variables = os.environ | {"PYTHONPATH": python_path(build), "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    variables["SIM_LIBRARY"] = str(build / LIBRARY)
    command = [sys.executable, "-m", "tests.simulators.rehearsal.rank", json.dumps(job | {"scene": scene})]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-6000:]
    return json.loads((folder / "counts.json").read_text(encoding="utf-8"))


def autoload():
    """Add the device. Torch calls this at the end of its own import."""
    import torch

    from tests.simulators.rehearsal import device, group

    torch.ops.load_library(os.environ["SIM_LIBRARY"])
    torch.utils.rename_privateuse1_backend("sim")
    torch._register_device_module("sim", device)
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    torch.distributed.Backend.register_backend("sim", group.HollowGroup, devices=["sim"])
    # Torch 2.16 would attach its flight recorder, which takes no group that is written in Python.
    getattr(torch.distributed.distributed_c10d, "_FR_SELF_RECORDING_BACKENDS", set()).add("sim")
    device.install()
