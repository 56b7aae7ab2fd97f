"""Lookup of GPU code objects in the package and the cache. test_gpu_builds.py tests compilation on first use."""

from __future__ import annotations

import importlib.util
import re

import pytest

from monarch_titan.float8 import compiled
from monarch_titan.float8.compiled import NoCodeObjects
from monarch_titan.kernels.build import ABI
from tests.support.kernels.builds import OPERATIONS


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """An installation without code for any GPU, and an empty cache."""
    monkeypatch.setattr(compiled, "PACKAGE", tmp_path / "package")
    monkeypatch.setenv(compiled.CACHE, str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def without_compilers(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path / "nowhere"))
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)


def put(folder, *architectures, suffix="ptx", abi=ABI):
    for architecture in architectures:
        (folder / architecture).mkdir(parents=True)
        for operation in OPERATIONS:
            (folder / architecture / f"{operation}.{suffix}").write_text(f"{architecture} {abi}")


def test_code_of_the_package_comes_first(cache):
    put(compiled.PACKAGE, "sm_80", "sm_89")
    put(compiled.cache(), "sm_89", "gfx942")
    assert set(compiled.code("gfx942").values()) == {f"gfx942 {ABI}".encode()}
    for gpu, expected in {"sm_86": "sm_80", "sm_89": "sm_89", "sm_90": "sm_89", "sm_120": "sm_89"}.items():
        assert compiled.code(gpu) == dict.fromkeys(OPERATIONS, f"{expected} {ABI}".encode())
    assert not compiled.images(compiled.PACKAGE, "sm_75")


def test_code_that_an_older_build_left_in_the_package_is_not_taken(cache):
    put(compiled.PACKAGE, "gfx942", abi="")
    put(compiled.cache(), "gfx942")
    assert set(compiled.code("gfx942").values()) == {f"gfx942 {ABI}".encode()}


def test_code_of_other_sources_is_not_taken(cache, monkeypatch, without_compilers):
    put(compiled.cache(), "gfx942")
    assert compiled.code("gfx942")
    monkeypatch.setattr(compiled, "_version", lambda: "another")
    with pytest.raises(NoCodeObjects):
        compiled.code("gfx942")


@pytest.mark.parametrize("lookup", [compiled.check, compiled.code])
def test_a_gpu_without_compilers_names_the_extra(cache, without_compilers, lookup):
    message = (
        "FP8 operations have to be compiled for sm_90, and there is no compiler: for sm_89, neither the PyPI package "
        "nvidia-cuda-nvcc nor nvcc 12 or newer was found. Install monarch_titan with its extra [kernels]: "
        "pip install '.[kernels]' in a clone."
    )
    with pytest.raises(NoCodeObjects, match=f"^{re.escape(message)}$"):
        lookup("sm_90")
    assert not cache.exists()


def test_a_gpu_that_is_too_old(cache):
    with pytest.raises(NoCodeObjects, match=r"run on gfx90a, gfx942, gfx950, sm_80, sm_89 and newer, not on sm_75\.$"):
        compiled.check("sm_75")


def test_a_cache_that_cannot_be_written_is_named(cache):
    cache.write_text("a file in its place")
    with pytest.raises(NoCodeObjects, match=rf"^MONARCH_TITAN_CACHE must be a folder .*, got {cache}"):
        compiled.code("gfx942")


def test_build_that_another_host_has_finished_first_is_no_error(cache, monkeypatch):
    def build_beside_another(target, scratch):
        put(compiled.cache(), target)
        put(scratch, target)

    monkeypatch.setattr(compiled, "_compile_target", str)
    monkeypatch.setattr(compiled.build, "build_gpu", build_beside_another)
    assert set(compiled.code("gfx942")) == set(OPERATIONS)
