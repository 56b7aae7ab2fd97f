"""Contracts with torch's devices, memory and caches."""

import importlib
import os
import re
import runpy
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch._inductor.runtime.cache_dir_utils import cache_dir

from monarch_titan import upstream
from monarch_titan.upstream import devices


@pytest.mark.parametrize(("available", "expected"), [(True, "cuda"), (False, None)])
def test_build_for_gpus_has_an_accelerator_only_where_one_is_available(monkeypatch, available, expected):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: available)
    assert upstream.accelerator() == expected


def test_gpus_of_both_vendors_are_hidden(environment):
    upstream.hide_accelerators()
    assert environment == {"CUDA_VISIBLE_DEVICES": "-1", "HIP_VISIBLE_DEVICES": "-1"}


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("started", [False, True])
def test_only_a_child_can_tell_whether_a_fork_may_use_the_gpu(monkeypatch, started):
    public = [name for name in (*dir(torch.cuda), *dir(torch.accelerator)) if "fork" in name and name[0] != "_"]
    assert not public, f"Torch has {public} now: use it in can_be_forked()."
    parent = os.getpid()
    monkeypatch.setattr(devices, "accelerator", lambda: "cuda")
    monkeypatch.setattr(torch.cuda, "_is_in_bad_fork", lambda: started and os.getpid() != parent)
    assert upstream.can_be_forked() is not started


def test_importing_torchao_starts_the_driver_unless_the_gpu_is_described(monkeypatch):
    def import_again():
        runpy.run_path(module.__file__)

    module = importlib.import_module("torchao.float8.config")
    driver = mock.Mock(return_value=SimpleNamespace(gcnArchName="gfx942", total_memory=1))
    monkeypatch.setattr(devices, "accelerator", lambda: "cuda")
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", driver)
    with upstream.gpu_described_as("gfx942"):
        import_again()
        kept = torch.cuda.get_device_properties(0)
        assert (kept.major, kept.minor) == (9, 4) and not driver.called
    import_again()
    assert driver.called, (
        "torchao.float8 asks no GPU at import now: if its other modules do not, delete gpu_described_as()."
    )
    assert kept.total_memory == 1


def test_torch_writes_its_default_cache_into_the_environment(environment, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    cache_dir()
    assert "TORCHINDUCTOR_CACHE_DIR" in environment, (
        "Torch leaves the variable alone now: share_compile_caches() needs only setdefault."
    )
    upstream.share_compile_caches(environment, "/run")
    assert environment["TORCHINDUCTOR_CACHE_DIR"] == "/run/inductor"
    upstream.share_compile_caches(chosen := {"TORCHINDUCTOR_CACHE_DIR": "/mine"}, "/run")
    assert chosen["TORCHINDUCTOR_CACHE_DIR"] == "/mine"


def test_torch_pins_existing_memory_only_through_the_runtime(monkeypatch):
    names = (*dir(torch.Tensor), *dir(torch.UntypedStorage), *dir(torch.accelerator), *dir(torch.cuda))
    public = {name for name in names if re.match(r"(un)?pin_|host_register|register_host", name)} - {"pin_memory"}
    assert not public, f"Torch has {public} now: it may replace pin_memory() and unpin_memory()."
    runtime, gpu = mock.Mock(**{"cudaHostRegister.side_effect": [0, 2]}), torch.device("cuda")
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    assert [upstream.pin_memory(gpu, 4096, 64) for _ in range(2)] == ["", "the driver's error 2"]
    upstream.unpin_memory(gpu, 4096)
    assert runtime.mock_calls[1:] == [mock.call.cudaHostRegister(4096, 64, 1), mock.call.cudaHostUnregister(4096)]
    assert upstream.pin_memory(torch.device("cpu"), 4096, 64) == "torch has no call for that on cpu"


def test_torch_has_a_variable_for_huge_pages(environment):
    """tests/integration/test_start_and_exit.py shows its effect, which needs a new process."""
    upstream.use_huge_pages()
    [name] = environment
    library = Path(torch.__file__).parent / "lib" / "libc10.so"
    assert name.encode() in library.read_bytes(), f"Torch no longer reads {name}: delete use_huge_pages()."
