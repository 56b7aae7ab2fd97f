"""The GPUs of ``tests/simulators/cuda`` as AMD's MI325X, on which compiled models train.

Real are the ROCm branches in the Python code of torch, torchao, TorchTitan and this package, Dynamo, AOTAutograd, and
Inductor's decompositions and partitioner. These files replace the rest:

    device.py     the GPU's properties, and the faults of a ROCm version
    kernels.py    the kernels that torch's CPU build lacks: FP8 products and torchao's casts; also a top-k with ties
    graphs.py     Inductor's code, by running each graph one operator at a time

``reduced.py`` trains a recipe with smaller sizes, and ``triton_kernels.py`` compiles Inductor's code for gfx942.
"""

from __future__ import annotations

import importlib.machinery
import shutil
import sys
from pathlib import Path

IMAGE = "10.2.0"
"""The ROCm version of docs/rocm.Dockerfile."""


def environment(gpus: int, rocm: str = IMAGE) -> dict[str, str]:
    """Return the variables with which a process has this many MI325X."""
    from monarch_titan.float8 import compiled
    from tests.simulators.cuda import build

    variables = build.environment(gpus)
    folder = Path(variables[compiled.CACHE])
    for code in folder.glob("kernels/*/sm_89"):
        if not code.with_name("gfx942").exists():
            shutil.copytree(code, code.with_name("gfx942"), dirs_exist_ok=True)
    properties = folder / "topology" / "1" / "properties"
    if not properties.exists():
        properties.parent.mkdir(parents=True, exist_ok=True)
        properties.write_text("gfx_target_version 90402\n")
    return variables | {
        "STAND_IN_ROCM": rocm,
        "STAND_IN_TOPOLOGY": str(folder / "topology"),
        "TORCHINDUCTOR_COMPILE_THREADS": "1",  # or each rank starts workers that get no kernel
    }


def install() -> None:
    """Turn this process's GPUs into MI325X, at the end of torch's import."""
    from tests.simulators.instinct import device, graphs, kernels

    device.install()
    kernels.install()
    graphs.install()


class AfterImport:
    """Changes a module once it is imported. Importing it early would hide mistakes in the order of imports."""

    def __init__(self, name, change):
        self._name = name
        self._change = change
        if name in sys.modules:
            change(sys.modules[name])
        else:
            sys.meta_path.insert(0, self)

    def find_spec(self, name, path, target=None):
        if name != self._name:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            self._change(module)

        spec.loader.exec_module = execute_and_change
        return spec
