"""Deliberate memory errors, which prove that the sanitizers are active. Only test_sanitizers.py runs this file."""

from __future__ import annotations

import multiprocessing

import pytest
import torch

from monarch_titan.float8.format import BlockFormat
from monarch_titan.float8.kernels import CpuKernels


@pytest.mark.parametrize("report", ["WRITE of size", "READ of size", "misaligned"])
def test_the_sanitizers_report_a_bad_buffer(capfd, report):
    cpu = CpuKernels("portable")
    wire = cpu.quantize_pack(torch.ones(512), 1, BlockFormat())
    misaligned = torch.frombuffer(bytearray(513), dtype=torch.float32, offset=1)
    mistake = {
        "WRITE of size": lambda: cpu.unpack(wire, 512, torch.float32, BlockFormat(), torch.empty(511)),
        "READ of size": lambda: cpu.unpack(wire[:, :-16].clone(), 512, torch.float32, BlockFormat()),
        "misaligned": lambda: cpu.quantize_pack(misaligned, 1, BlockFormat()),
    }[report]
    # A report ends the process. Forking avoids importing torch again, which takes seconds under the sanitizers.
    fork = multiprocessing.get_context("fork")
    child = fork.Process(target=mistake, daemon=True)
    child.start()
    child.join(120)
    assert child.exitcode and report in capfd.readouterr().err
