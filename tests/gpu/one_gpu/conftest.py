"""The tests of ``make test-gpu``. They use one real GPU there, and the stand-in for CUDA anywhere else."""

import os

import pytest

from monarch_titan.launch.local import local_devices
from tests.simulators.cuda import is_possible
from tests.support import REAL_GPU
from tests.support.runs import warm

if REAL_GPU not in os.environ and not is_possible():
    collect_ignore_glob = ["test_*.py"]


@pytest.fixture(scope="session")
def gpu(tmp_path_factory):
    """The variables with which a process has one GPU."""
    if REAL_GPU not in os.environ:
        from tests.simulators.cuda.build import environment

        with warm.another(found := environment(1)):
            yield found
        return
    devices = local_devices()
    assert devices is not None, "torch finds no GPU; without one, use make test-gpu GPU=stand-in"
    # The tests' workers share what they compile. NCCL must see the real cores, and not those of machine.py.
    cache = tmp_path_factory.getbasetemp().parent / "compiled"
    variables = {"TORCHINDUCTOR_CACHE_DIR": str(cache), "TORCHINDUCTOR_COMPILE_THREADS": "4", "LD_PRELOAD": ""}
    yield devices.environment(devices.names[:1]) | variables
