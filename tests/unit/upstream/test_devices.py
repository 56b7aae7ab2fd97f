"""Contracts with torch's devices and memory."""

import re
from pathlib import Path
from unittest import mock

import pytest
import torch

from monarch_titan import upstream


@pytest.mark.parametrize(("available", "expected"), [(True, "cuda"), (False, None)])
def test_build_for_gpus_has_an_accelerator_only_where_one_is_available(monkeypatch, available, expected):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: available)
    assert upstream.accelerator() == expected


def test_gpus_are_hidden_although_torch_has_counted_them(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    with upstream.variables_set(upstream.NO_GPUS):
        assert upstream.accelerator() is None
    assert upstream.accelerator() == "cuda"


def test_torch_pins_existing_memory_only_through_the_runtime(monkeypatch):
    names = (*dir(torch.Tensor), *dir(torch.UntypedStorage), *dir(torch.accelerator), *dir(torch.cuda))
    public = {name for name in names if re.match(r"(un)?pin_|host_register|register_host", name)} - {"pin_memory"}
    assert not public, f"Torch has {public} now: it may replace pin_memory() and unpin_memory()."
    runtime, gpu = mock.Mock(**{"cudaHostRegister.side_effect": [0, 2]}), torch.device("cuda", 3)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "set_device", runtime.set_device)
    assert [upstream.pin_memory(gpu, 4096, 64) for _ in range(2)] == ["", "the driver's error 2"]
    upstream.unpin_memory(gpu, 4096)
    pinning = [mock.call.set_device(3), mock.call.cudaHostRegister(4096, 64, 1)]
    assert runtime.mock_calls == [*pinning, *pinning, mock.call.cudaHostUnregister(4096)]
    assert upstream.pin_memory(torch.device("cpu"), 4096, 64) == "torch has no call for that on cpu"


def test_torch_has_a_variable_for_huge_pages(environment):
    """tests/integration/test_start_and_exit.py shows its effect, which needs a new process."""
    upstream.use_huge_pages()
    [name] = environment
    library = Path(torch.__file__).parent / "lib" / "libc10.so"
    assert name.encode() in library.read_bytes(), f"Torch no longer reads {name}: delete use_huge_pages()."
