"""One rank of a recipe at its full size, without a GPU.

python -m tests.simulators.rehearsal RECIPE [KEY=VALUE ...] [--host-tb 1]

The trainer, TorchTitan, FSDP, TorchFT's manager and the store are the real ones. The device is the hollow form of
``tests/simulators/accelerator``: its large tensors have shapes and no contents, and its process groups have no other
ranks. ``stand_ins`` lists what else is replaced. Nothing is compiled. ``host`` counts the memory of the host, and
``allocator`` the memory that torch would reserve on the GPU.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.simulators.accelerator.__main__ import environment
from tests.simulators.rehearsal.allocator import replay


class HostIsFull(MemoryError):
    """The ranks have taken more memory than their host has. The argument is the rehearsal's counts."""


def rehearse(recipe, *options, plain=False, layers=0, steps=3, host_bytes=0, failures=False, allocator=False):
    """Return the counts of ``tests.simulators.rehearsal.rank``. Raises HostIsFull.

    Args:
        plain: count TorchTitan's trainer alone.
        steps: with 5, the counts are those of the second outer step, which has a momentum.
        host_bytes: the host's free memory, instead of that of the usual host of the GPU.
        failures: play ``slow_readers`` and then ``returning``, whatever the steps.
        allocator: add the figures of ``allocator.main``.
    """
    job = {"recipe": recipe, "options": options, "plain": plain, "layers": layers, "steps": steps}
    job["host_bytes"] = host_bytes
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # socket paths must be short
        folder = Path(name)
        counts = _play(folder, job, "only_steps" if plain else "slow_readers" if failures else "steps_and_healing")
        if allocator:
            counts["allocator"] = replay(folder / "calls.pt", counts["peak"], counts["capacity"])
        if failures:
            shutil.rmtree(folder / "run")
            counts["host"]["returning"] = _play(folder, job, "returning")["host"]["returning"]
    if max(counts["host"].values()) > counts["host_bytes"]:
        raise HostIsFull(counts)
    return counts


def _play(folder, job, scene):
    variables = os.environ | environment(1) | {"SIM_HOLLOW": "1", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "tests.simulators.rehearsal.rank", json.dumps(job | {"scene": scene})]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-6000:]
    return json.loads((folder / "counts.json").read_text(encoding="utf-8"))
