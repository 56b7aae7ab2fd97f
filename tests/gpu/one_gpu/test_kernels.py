"""The FP8 kernels on a GPU."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.gpu]


def test_each_kernel_gives_the_references_bytes(gpu):
    program = "from monarch_titan.gpu_check import float8_kernels; print(float8_kernels.wrong(0))"
    assert subprocess.check_output([sys.executable, "-c", program], env=os.environ | gpu, text=True) == "[]\n"
