"""A host's identity, and the versions and GPUs that it must have."""

import asyncio
import importlib.metadata
import json
import os
import socket
import sys
import tomllib

import pytest
import torch

import monarch_titan as mt
from monarch_titan.float8 import ops, reference
from monarch_titan.gpu_check import quick
from monarch_titan.host.host_check import FLOAT8_COMM, KERNELS, GpuCheck, _probe, identity, unmet_requirement
from monarch_titan.launch.contracts import HOST_NAME
from monarch_titan.plugin import prepare
from tests.support import ROOT


def test_host_uses_the_schedulers_name(monkeypatch):
    for name in (HOST_NAME, "SLURMD_NODENAME"):
        monkeypatch.delenv(name, raising=False)
    assert identity("job")["host"] == socket.gethostname()
    monkeypatch.setenv("SLURMD_NODENAME", "gpu-0")
    assert identity("job")["host"] == "gpu-0"
    monkeypatch.setenv(HOST_NAME, "me@node")
    assert identity("job")["host"] == "me@node"


def test_index_in_the_users_allocation_is_not_an_index_in_a_job(monkeypatch):
    monkeypatch.setenv("SLURM_NODEID", "1")
    assert (identity("job")["place"], identity(None)["place"]) == (1, None)
    monkeypatch.setenv("MONARCH_TITAN_HOST", "2")
    assert identity("job")["place"] == 2


@pytest.mark.parametrize(
    ("found", "asked", "fault"),
    [
        (0, {"accelerators": 2}, None),
        (0, {"accelerators": 2, "require_gpus": True}, "finds no GPU"),
        (0, {"accelerators": 0, "require_gpus": True}, "finds no GPU"),
        (1, {"accelerators": 2, "require_gpus": True}, "it has 1 of the 2 GPUs"),
        (2, {"accelerators": 2, "require_gpus": True}, None),
        (8, {"accelerators": 2, "require_gpus": True}, None),
    ],
)
def test_host_without_gpus_is_refused_only_if_they_are_required(found, asked, fault):
    report = json.dumps({"devices": ["H100"] * found, "wrong": []})
    _, reason = asyncio.run(GpuCheck(print).check(asked, {}, ["/bin/sh", "-c", 'echo "$0"', report]))
    assert reason is None if fault is None else fault in reason


def test_failed_check_gives_its_last_error():
    probe = ["/bin/sh", "-c", "echo Traceback >&2; echo 'NoCodeObjects: there is no compiler' >&2; exit 1"]
    _, reason = asyncio.run(GpuCheck(print).check({"accelerators": 2}, {}, probe))
    assert reason == "its GPU check failed: its process exited with code 1: NoCodeObjects: there is no compiler"


def test_kernels_that_differ_only_for_special_values_warn_and_keep_the_host(monkeypatch):
    unpack = reference.unpack
    monkeypatch.setattr(reference, "unpack", lambda *arguments: unpack(*arguments).nan_to_num())
    monkeypatch.setenv(KERNELS, FLOAT8_COMM)
    monkeypatch.setattr(quick, "gpu_names", list)
    report = json.dumps(quick.check_host())
    warned = {}
    probe = ["/bin/sh", "-c", 'printf %s "$0"', report]
    assert asyncio.run(GpuCheck(warned.__setitem__).check({"accelerators": 2}, {}, probe)) == ([], None)
    assert warned["FP8 kernels"].endswith("NaN, infinity or subnormals: unpack, f32 (e4m3, special values)")


def test_host_must_run_the_controllers_version_whatever_its_metadata_says(monkeypatch):
    monkeypatch.setattr(importlib.metadata, "version", lambda _: "0.1.0")
    assert unmet_requirement([], prepare._versions()) is None
    refusal = f"it has monarch-titan {mt.__version__}, but the controller has 0.1.0"
    assert unmet_requirement([], {"monarch-titan": "0.1.0"}) == refusal


def test_agent_of_an_earlier_release_can_compare_the_versions():
    """It looks each name up in its metadata, and names the first one that differs."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert next(iter(prepare._versions().items())) == (project["name"], project["version"])
    assert project["version"] == mt.__version__ not in ("0.1.0", "0.2.0", "0.3.0")
    assert all(map(importlib.metadata.version, prepare._versions()))


def test_host_without_a_package_is_refused():
    assert unmet_requirement([], {"absent": "1.0"}) == "it has no absent, but the controller has 1.0"


@pytest.mark.parametrize("kernels", ["", "float8_comm"])
def test_host_of_a_job_with_float8_is_refused_for_a_kernel_that_loses_half_its_lanes(monkeypatch, kernels):
    monkeypatch.setenv(KERNELS, kernels)
    assert quick.check_host()["wrong"] == []
    library = ops.implementation(torch.device("cpu"))
    unpack = library.unpack

    def unpack_half(*arguments, out):
        unpack(*arguments, out=out)[::2] = 0

    monkeypatch.setattr(library, "unpack", unpack_half)
    wrong = quick.check_host()["wrong"]
    assert [each.startswith("its FP8 kernels differ") and "unpack" in each for each in wrong] == [True] * bool(kernels)


def test_warning_of_a_check_goes_to_the_output_that_outlives_a_full_disk(capsys):
    start = [sys.executable, "-c", "import sys; print('harmless', file=sys.stderr); print('{}')"]
    assert asyncio.run(_probe("any", dict(os.environ), start, 60)) == {}
    assert capsys.readouterr() == ("harmless\n", "")


@pytest.mark.parametrize(
    ("package", "own", "controllers", "fits"),
    [
        ("torch", "2.15.0+rocm10.2", "2.15.1+cpu", True),
        ("torch", "2.16.0a0+git1", "2.16.0", True),
        ("torch", "2.15.0", "2.16.0", False),
        ("torchao", "0.18.0+rocm", "0.18.0", True),
        ("torchtitan", "0.4.1", "0.4.0", False),
    ],
)
def test_controller_needs_no_build_for_gpus(monkeypatch, package, own, controllers, fits):
    monkeypatch.setattr(importlib.metadata, "version", lambda _: own)
    assert (unmet_requirement([], {package: controllers}) is None) == fits
