"""The GPU check: evaluation of measurements, and the probe process."""

import os
import signal
import time
from dataclasses import replace

import pytest
import torch

from monarch_titan import cli
from monarch_titan.float8 import reference
from monarch_titan.float8.format import Format
from monarch_titan.gpu_check import float8_kernels
from monarch_titan.gpu_check.devices import SLOW, Measurement, measure_all, slow
from monarch_titan.gpu_check.probe_process import ProbeFailed, Prober

GPU = Measurement(name="H100", memory=2**36, wrong=0, teraflops=600.0, gigabytes=3000.0)


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ({}, {}),
        ({1: GPU}, {}),
        ({1: replace(GPU, teraflops=300.0)}, {1: 0.5}),
        ({1: replace(GPU, gigabytes=1500.0), 2: GPU}, {1: 0.5}),
        ({1: replace(GPU, teraflops=900.0), 2: GPU}, {}),
        ({1: replace(GPU, name="T4", teraflops=60.0)}, {}),
    ],
    ids=["alone", "alike", "computes", "copies", "one is faster", "another kind"],
)
def test_slow_is_relative_to_the_median_of_the_same_model(others, expected):
    assert slow({0: GPU, **others}) == expected


def test_merge_keeps_the_higher_rates():
    again = replace(GPU, teraflops=500.0, gigabytes=3100.0, wrong=50)
    assert replace(GPU, wrong=50).merge(again) == replace(GPU, gigabytes=3100.0, wrong=50)


def test_only_slow_gpus_are_measured_again():
    half, error = replace(GPU, teraflops=300.0), ProbeFailed("hung")
    results = [[GPU], [GPU], [half, GPU], [half, error, half, half], [error]]

    def measure(index):
        if (result := results[index].pop(0)) is error:
            raise error
        return result

    assert measure_all(5, measure, SLOW) == ({0: GPU, 1: GPU, 2: GPU, 3: half}, {4: error})
    assert not any(results)


def test_a_host_without_gpus_is_a_one_line_error(capsys):
    assert cli.main(["check"]) == 2
    assert capsys.readouterr().err.startswith("monarch-titan: error: this host must have a GPU that torch ")


def test_prober_continues_after_an_exception_a_crash_and_a_hang(tmp_path):
    with Prober(tmp_path / "log", {"MEANING": "42"}) as prober:
        assert prober.call(60, os.getenv, "MEANING") == "42"
        with pytest.raises(ProbeFailed, match="ValueError: invalid literal"):
            prober.call(60, int, "x")
        pid = prober.call(60, os.getpid)
        with pytest.raises(ProbeFailed, match="killed by SIGKILL"):
            prober.call(60, os.kill, pid, signal.SIGKILL)
        with pytest.raises(ProbeFailed, match=r"no answer within 0.1 s"):
            prober.call(0.1, time.sleep, 60)
        assert prober.call(60, os.getpid) != pid


def test_an_operation_that_writes_something_else_is_found(monkeypatch):
    x = torch.linspace(-3, 5, 2 * float8_kernels.COLUMNS)
    calls = [*float8_kernels.calls(x, Format()), *float8_kernels.sums(x, Format())]
    assert len({call.operation for call in calls}) == 7
    assert all(call.matches_reference() for call in calls)
    unpack = reference.unpack
    monkeypatch.setattr(reference, "unpack", lambda *arguments: unpack(*arguments).add_(1e-6))
    assert [call.name for call in calls if not call.matches_reference()] == ["unpack, f32"]
