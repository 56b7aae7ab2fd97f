"""The GPU check: evaluation of measurements, and the probe process."""

import os
import signal
import time
from dataclasses import replace

import pytest
import torch

from monarch_titan.cli.main import main
from monarch_titan.float8 import ops, reference
from monarch_titan.float8.format import BlockFormat, SegmentLayout
from monarch_titan.gpu_check import devices, float8_kernels
from monarch_titan.gpu_check.devices import SLOW, GpuMeasurement, measure_all, slow
from monarch_titan.gpu_check.probe_process import ProbeFailed, ProbeProcess
from monarch_titan.gpu_check.runs import failure_reason

GPU = GpuMeasurement(name="H100", memory=2**36, wrong=0, teraflops=600.0, gigabytes=3000.0)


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
    assert main(["check"]) == 2
    assert capsys.readouterr().err.startswith("monarch-titan: error: this host must have a GPU that torch ")


@pytest.mark.slow
def test_prober_continues_after_an_exception_a_crash_and_a_hang(tmp_path):
    with ProbeProcess(tmp_path / "log", {"MEANING": "42"}) as prober:
        assert prober.call(60, os.getenv, "MEANING") == "42"
        with pytest.raises(ProbeFailed, match="ValueError: invalid literal"):
            prober.call(60, int, "x")
        pid = prober.call(60, os.getpid)
        with pytest.raises(ProbeFailed, match="killed by SIGKILL"):
            prober.call(60, os.kill, pid, signal.SIGKILL)
        with pytest.raises(ProbeFailed, match=r"no answer within 0.1 s"):
            prober.call(0.1, time.sleep, 60)
        assert prober.call(60, os.getpid) != pid


@pytest.fixture
def cpu_as_gpu(monkeypatch):
    monkeypatch.setattr(devices, "select", lambda index: torch.device("cpu"))


def test_right_kernels_pass_the_hard_cases(cpu_as_gpu):
    assert float8_kernels.wrong(0) == []


def test_an_operation_that_writes_something_else_is_named_once(cpu_as_gpu, monkeypatch):
    unpack = reference.unpack
    monkeypatch.setattr(reference, "unpack", lambda *arguments: unpack(*arguments).nan_to_num())
    assert float8_kernels.wrong(0) == ["unpack, f32 (e4m3, special values)"]


def test_a_wrong_residual_is_found(cpu_as_gpu, monkeypatch):
    quantize = reference.quantize_pack_ef
    monkeypatch.setattr(reference, "quantize_pack_ef", lambda x, residual, *rest: quantize(x, residual.clone(), *rest))
    assert float8_kernels.wrong(0) == ["quantize_pack_ef, f32 (e4m3, empty segments)"]


def test_an_operation_that_leaves_its_output_alone_is_found(cpu_as_gpu, monkeypatch):
    monkeypatch.setattr(ops.implementation(torch.device("cpu")), "quantize_rows", lambda *arguments, out: out)
    assert float8_kernels.wrong(0) == ["quantize_rows, f32 (e4m3, empty segments)"]


def test_the_timed_tensors_exceed_the_cache_and_fit_into_the_memory():
    """An MI300X has 192 GiB and a cache of 256 MiB. The smallest tensor of a call is its wire buffer."""
    assert SegmentLayout(format=BlockFormat(), numel=float8_kernels.timed_numel(192 * 2**30)).stride > 256 * 2**20
    assert 4 * float8_kernels.timed_numel(16 * 2**30) <= 16 * 2**30 / 64


def test_the_timed_calls_are_valid():
    x = torch.linspace(-3, 5, 2 * float8_kernels.COLUMNS)
    calls = [*float8_kernels.calls(x, BlockFormat()), *float8_kernels.sums(x, BlockFormat())]
    assert len({call.operation for call in calls}) == 7
    assert all(call.matches_reference() for call in calls)


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        ("failed after 24.3 s: replica 0 failed: no \nlink\nstep 5 of 10\nFiles in run\n", "replica 0 failed: no link"),
        ("ValueError: too large\nChildFailedError: \n======\n", "ValueError: too large"),
        ("", "exit code 9"),
    ],
    ids=["controller", "torchrun", "silent"],
)
def test_failed_training_is_reported_with_its_reason(output, reason):
    assert failure_reason(output, 9) == reason


def test_training_at_its_time_limit_is_not_wrong(tmp_path, monkeypatch):
    from monarch_titan.gpu_check import report, runs

    monkeypatch.setattr(runs, "RUN_SECONDS", 0)
    finding = report.guarded(
        "training", lambda: runs.TrialRunner(tmp_path, {})._execute(["/bin/sleep", "60"], tmp_path / "log")
    )
    assert finding.line().split()[:4] == ["training", "NOTE", "not", "finished"]
    assert report.verdict([finding]) == "no check failed, but 1 of 1 did not finish"
