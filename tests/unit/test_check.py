"""What `monarch-titan check` makes of its measurements, and the process that it asks for them."""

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
from monarch_titan.gpu_check.devices import SLOW, Measured, measure_all, slow
from monarch_titan.gpu_check.probe_process import NoAnswer, Prober

GPU = Measured(name="H100", memory=2**36, wrong=0, teraflops=600.0, gigabytes=3000.0)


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
def test_slow_is_who_is_slower_than_most_of_its_kind(others, expected):
    assert slow({0: GPU, **others}) == expected


def test_another_look_counts_where_it_is_better():
    again = replace(GPU, teraflops=500.0, gigabytes=3100.0, wrong=50)
    assert replace(GPU, wrong=50).or_better(again) == replace(GPU, gigabytes=3100.0, wrong=50)


def test_only_slow_gpus_are_measured_again():
    half, error = replace(GPU, teraflops=300.0), NoAnswer("hung")
    results = [[GPU], [GPU], [half, GPU], [half, error, half, half], [error]]

    def measure(index):
        if (result := results[index].pop(0)) is error:
            raise error
        return result

    assert measure_all(5, measure, SLOW) == ({0: GPU, 1: GPU, 2: GPU, 3: half}, {4: error})
    assert not any(results)


def test_machine_without_accelerators_is_told_in_one_line(capsys):
    assert cli.main(["check"]) == 2
    assert capsys.readouterr().err.startswith("monarch-titan: error: this machine must have an accelerator that torch ")


def test_prober_goes_on_after_what_it_asks_fails_dies_or_hangs(tmp_path):
    with Prober(tmp_path / "log", {"MEANING": "42"}) as prober:
        assert prober.call(60, os.getenv, "MEANING") == "42"
        with pytest.raises(NoAnswer, match="ValueError: invalid literal"):
            prober.call(60, int, "x")
        pid = prober.call(60, os.getpid)
        with pytest.raises(NoAnswer, match="killed by SIGKILL"):
            prober.call(60, os.kill, pid, signal.SIGKILL)
        with pytest.raises(NoAnswer, match=r"no answer within 0.1 s"):
            prober.call(0.1, time.sleep, 60)
        assert prober.call(60, os.getpid) != pid


def test_an_operation_that_writes_something_else_is_found(monkeypatch):
    x = torch.linspace(-3, 5, 2 * float8_kernels.COLUMNS)
    calls = [*float8_kernels.calls(x, Format()), *float8_kernels.sums(x, Format())]
    assert len({call.operation for call in calls}) == 7
    assert all(call.is_right() for call in calls)
    unpack = reference.unpack
    monkeypatch.setattr(reference, "unpack", lambda *arguments: unpack(*arguments).add_(1e-6))
    assert [call.name for call in calls if not call.is_right()] == ["unpack, f32"]
