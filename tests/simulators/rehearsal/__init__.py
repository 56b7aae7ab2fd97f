"""One rank of a recipe at its full size, without a GPU.

python -m tests.simulators.rehearsal RECIPE [KEY=VALUE ...]

The trainer, TorchTitan, FSDP, TorchFT's manager and the store are the real ones. The device is the hollow form of
``tests/simulators/accelerator``: its large tensors have shapes and no contents, and its process groups have no other
ranks. ``stand_ins`` lists what else is replaced. Nothing is compiled.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.simulators.accelerator.__main__ import environment


def rehearse(recipe, *options, plain=False, layers=0, steps=3):
    """Return the counts of ``tests.simulators.rehearsal.rank``. ``plain``: those of TorchTitan's trainer alone.

    With 5 ``steps``, the counts are those of the second outer step, which has a momentum.
    """
    device = environment(1) | {"SIM_HOLLOW": "1", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # socket paths must be short
        job = json.dumps({"recipe": recipe, "options": options, "plain": plain, "layers": layers, "steps": steps})
        command = [sys.executable, "-m", "tests.simulators.rehearsal.rank", job]
        done = subprocess.run(
            command, cwd=folder, env=os.environ | device, capture_output=True, text=True, timeout=900, check=False
        )
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-6000:]
        return json.loads(Path(folder, "counts.json").read_text(encoding="utf-8"))
