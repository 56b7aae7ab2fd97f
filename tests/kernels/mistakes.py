"""Deliberate memory errors, which prove that the sanitizers are active. Only test_sanitizers.py runs this file."""

from __future__ import annotations

import multiprocessing

import pytest
import torch

from monarch_titan.float8.format import Format
from monarch_titan.float8.kernels import Library
from tests.kernels.builds import Fibers


@pytest.mark.parametrize("report", ["WRITE of size", "READ of size", "misaligned"])
def test_the_sanitizers_report_a_bad_buffer(fibers_folder, capfd, report):
    cpu, fibers = Library("portable"), Fibers(fibers_folder, "ocp")
    wire = cpu.quantize_pack(torch.ones(512), 1, Format())
    library, wire, out = {
        "WRITE of size": (cpu, wire, torch.empty(511)),
        "READ of size": (fibers, wire[:, :-16].clone(), None),
        "misaligned": (fibers, wire.new_empty(1, wire.numel() + 1)[:, 1:].copy_(wire), None),
    }[report]
    # A report ends the process. Forking avoids importing torch again, which takes seconds under the sanitizers.
    fork = multiprocessing.get_context("fork")
    child = fork.Process(target=library.unpack, args=(wire, 512, torch.float32, Format(), out), daemon=True)
    child.start()
    child.join(120)
    assert child.exitcode and report in capfd.readouterr().err
