"""Contracts with torch's NCCL backend that need no build for GPUs. ``tests/gpu/nccl`` runs the backend itself."""

import ctypes
import inspect
import re
import tomllib
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torchft.process_group
from packaging.requirements import Requirement
from torchtitan.distributed.utils import init_distributed

from monarch_titan import upstream
from monarch_titan.upstream import nccl
from tests.support import ROOT


def header(name):
    """A C++ header of torch's backend. The build for CPUs has them too."""
    return (Path(torch.__file__).parent / "include/torch/csrc/distributed/c10d" / name).read_text()


def supports_torch(version):
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return any(each.name == "torch" and version in each.specifier for each in map(Requirement, dependencies))


@pytest.mark.parametrize(("rewritten", "blocking"), [(False, "1"), (True, "0")])
def test_torchtitan_makes_errors_fatal_for_all_later_groups(environment, monkeypatch, rewritten, blocking):
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING" in inspect.getsource(init_distributed), (
        "TorchTitan leaves the variable alone now: see whether nonfatal_nccl_errors() still has to set it."
    )
    monkeypatch.setattr(nccl, "_nccl_is_rewritten", lambda: rewritten)
    environment["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "3"
    with upstream.nonfatal_nccl_errors():
        assert environment == {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_BLOCKING_WAIT": blocking}
    assert environment == {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"}


def test_monitor_is_switched_off(environment):
    upstream.disable_nccl_monitor()
    assert environment == {"TORCH_NCCL_ENABLE_MONITORING": "0", "NCCL_RAS_ENABLE": "0"}


def test_old_backend_takes_its_timeout_for_connecting_from_the_environment(environment):
    assert supports_torch("2.14.0"), "All supported backends use the group's timeout: delete limit_nccl_connecting()."
    for limit in (2.5, 60):
        upstream.limit_nccl_connecting(limit)
    assert environment == {"TORCH_NCCL_NONBLOCKING_TIMEOUT": "3"}


@pytest.mark.parametrize(("rewritten", "calls"), [(False, ["get_future", "get_future().wait"]), (True, ["wait"])])
def test_old_backend_waits_on_the_stream_only_through_a_future(monkeypatch, rewritten, calls):
    assert supports_torch("2.14.0"), (
        "No supported backend needs blocking waits: replace wait_on_stream() by work.wait()."
    )
    monkeypatch.setattr(nccl, "_nccl_is_rewritten", lambda: rewritten)
    upstream.wait_on_stream(work := mock.Mock())
    assert [name for name, _, _ in work.mock_calls] == calls


def test_torchft_does_not_bind_its_group_to_a_gpu(environment, monkeypatch):
    assert "device_id" not in inspect.getsource(torchft.process_group.ProcessGroupNCCL), (
        "TorchFT binds its group to a GPU now: see whether it can replace connect_nccl()."
    )
    monkeypatch.setattr(nccl, "_nccl_is_rewritten", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 3)
    monkeypatch.setattr(dist, "ProcessGroupNCCL", backend := mock.Mock(), raising=False)
    monkeypatch.setattr(dist, "ProcessGroup", mock.Mock())
    upstream.connect_nccl(None, 1, 2, timeout=timedelta(seconds=5), name="replicas", ranks=[3, 11])
    assert backend.call_args.kwargs == {"device_id": torch.device("cuda", 3)}


@pytest.mark.parametrize("functions", [["ncclGetErrorString"], ["ncclGetErrorString", "ncclCommRevoke"]])
def test_communicator_is_revoked_if_nccl_can(monkeypatch, functions):
    group = SimpleNamespace(_get_backend=lambda _: SimpleNamespace(_comm_ptr=lambda: 4096))
    monkeypatch.setattr(ctypes, "CDLL", lambda _: mock.Mock(spec=functions))
    assert upstream.NcclHandle(group).revoke() is ("ncclCommRevoke" in functions)


@pytest.mark.until(3, "the torch of later releases has another NCCL backend")
def test_old_backend_reads_our_variables_shares_the_monitors_flag_and_cannot_revoke():
    backend = header("ProcessGroupNCCL.hpp")
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING" in backend and "TORCH_NCCL_BLOCKING_WAIT" in backend
    assert re.search(r"static std::atomic<bool> shouldDump_", backend), (
        "The flag is no longer shared: disable_nccl_monitor() need not set TORCH_NCCL_ENABLE_MONITORING."
    )
    assert "revoke" not in (backend + header("NCCLUtils.hpp")).lower(), (
        "Torch can revoke now: see whether NcclHandle can go."
    )
