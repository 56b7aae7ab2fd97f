"""Contracts with torch.compile and Triton."""

import os
import tempfile
from unittest import mock

import pytest
import torch
from torch._inductor.runtime.cache_dir_utils import cache_dir

from monarch_titan import upstream


def test_torch_writes_its_default_cache_into_the_environment(environment, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    cache_dir()
    assert "TORCHINDUCTOR_CACHE_DIR" in environment, (
        "Torch leaves the variable alone now: place_compile_caches() needs only setdefault."
    )
    upstream.place_compile_caches(environment, "/run")
    assert environment["TORCHINDUCTOR_CACHE_DIR"] == "/run/inductor"
    upstream.place_compile_caches(chosen := {"TORCHINDUCTOR_CACHE_DIR": "/mine"}, "/run")
    assert chosen["TORCHINDUCTOR_CACHE_DIR"] == "/mine"


@pytest.mark.since(4, "torch 2.13 has no hook")
def test_capture_of_a_graph_counts_as_a_compilation():
    upstream.on_compilation(listener := mock.Mock())
    for hook in torch.cuda.graphs._global_capture_start_hooks.values():
        hook(None)
    upstream.on_compilation(lambda: None)
    assert listener.call_count == 1


def test_each_compilation_is_noticed_also_after_a_reset():
    for _ in range(2):
        torch.compiler.reset()
        listener = mock.Mock()
        upstream.on_compilation(listener)
        upstream.on_compilation(listener)
        compiled = torch.compile(lambda x: x + 1, backend="eager", dynamic=False)
        for size in (2, 2, 3):
            compiled(torch.ones(size))
        assert listener.call_count == 2


@pytest.mark.slow
def test_tritons_compiler_and_tuner_are_noticed(monkeypatch, tmp_path):
    import triton
    from triton.backends.compiler import GPUTarget

    monkeypatch.delenv("TRITON_INTERPRET", raising=False)  # the import of a benchmark sets it

    @triton.jit
    def kernel(pointer):
        pass

    monkeypatch.setenv("TRITON_DEFAULT_FP_FUSION", "1")  # or it warns
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    upstream.on_compilation(mock.Mock(side_effect=InterruptedError))
    tuned = triton.autotune([triton.Config({}, num_warps=warps) for warps in (1, 2)], key=[])(kernel)
    try:
        with pytest.raises(InterruptedError):
            triton.compile(triton.compiler.ASTSource(kernel, {"pointer": "*fp32"}), GPUTarget("hip", "gfx942", 64))
        with pytest.raises(InterruptedError):
            tuned[(1,)](torch.ones(1))
    finally:
        upstream.on_compilation(lambda: None)


@pytest.mark.slow
def test_key_of_a_compiled_graph_has_the_tag_but_not_tritons_variable(monkeypatch):
    from torch._inductor.codecache import compiled_fx_graph_hash

    def key():
        return compiled_fx_graph_hash(None, [], {}, [])[0]

    before = key()
    monkeypatch.setenv("TORCH_COMPILE_CACHE_KEY_TAG", "mine")
    for value in "10":
        monkeypatch.setenv("AMDGCN_USE_BUFFER_OPS", value)
        upstream.key_compile_caches_by("AMDGCN_USE_BUFFER_OPS")
    assert key() == before, "Torch's key has Triton's variables now: delete key_compile_caches_by()."
    assert os.environ["TORCH_COMPILE_CACHE_KEY_TAG"] == "mine+AMDGCN_USE_BUFFER_OPS=0"
    with torch.compiler.config.patch(cache_key_tag="other"):
        assert key() != before
