"""The allocator's variable in a CUDA build of torch, which a trainer gets only after the fork server's imports."""

import subprocess
import sys

import pytest
import torch

FORK = """
import os, pathlib, torch
import monarch_titan.host.preload
from monarch_titan.launch import gpu_variables

gpu_variables.NVIDIA_DRIVER = pathlib.Path("/")
names = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")
for name in (None, *names[1:]):
    if os.fork() == 0:
        for each in names:
            os.environ.pop(each, None)
        gpu_variables.set_gpu_environment()
        if name:  # as in a user's configuration function
            os.environ[name] = "max_split_size_mb:64"
        print(torch._C._accelerator_getAllocatorSettings(), flush=True)
        os._exit(0)
    os.wait()
"""


@pytest.mark.not_in_ci
@pytest.mark.slow
@pytest.mark.skipif(torch.version.cuda is None, reason="needs a CUDA build of torch")
def test_fork_reads_the_default_or_the_users_later_setting():
    output = subprocess.check_output([sys.executable, "-c", FORK], text=True, timeout=180)
    assert output.split()[-3:] == ["expandable_segments:True", "max_split_size_mb:64", "max_split_size_mb:64"]
