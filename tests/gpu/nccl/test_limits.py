"""The stand-in for CUDA refuses what a GPU refuses, and a refused pin only makes transfers slower."""

import os
import subprocess
import sys

PROGRAM = """
import pytest, torch
from monarch_titan import upstream

runtime, gpu, host = torch.cuda.cudart(), torch.ones(4, device="cuda:1"), torch.ones(2**12)
pin = lambda size, offset=0: int(runtime.cudaHostRegister(host.data_ptr() + offset, size, 0))

assert pin(2**14), "larger than the largest pin"
with pytest.raises(RuntimeError, match="at a launch"):
    gpu.sum()
assert "the driver's error" in upstream.pin_memory(gpu.device, host.data_ptr(), 2**14)
assert gpu.sum() == 4, "our own refusal leaves no error behind"

assert (gpu + host[0]).is_cuda and gpu[torch.arange(2)].is_cuda, "numbers and indices may come from the host"
for mixed in (
    lambda: gpu + host[:4],
    lambda: torch.stack([gpu[0], host[0]]),
    lambda: host[0].add_(gpu[0]),
    lambda: gpu.index_select(0, torch.arange(2)),
):
    with pytest.raises(RuntimeError, match="tensors on (cuda:1 and cpu|cpu and cuda:1)"):
        mixed()
assert upstream.pin_memory(gpu.device, host.data_ptr(), 2**13) == ""
with pytest.raises(RuntimeError):
    host.cuda()  # it is pinned in part
assert pin(2**12, offset=2**12), "pinned already"
"""


def test_errors_of_the_driver_reach_the_next_launch_but_not_ours(gpus):
    variables = os.environ | gpus | {"STAND_IN_LARGEST_PIN": str(2**13)}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=variables, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
