"""Contracts with torchao's kernels, which it defines only on a GPU. ``titan/v4/test_float8.py`` compiles them."""

import ast
import importlib
import importlib.util
import inspect
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch

from monarch_titan import upstream


def source(module):
    """The code of one of torchao's modules for experts."""
    folder = Path(importlib.util.find_spec("torchao").origin).parent / "prototype" / "moe_training"
    return (folder / f"{module}.py").read_text()


def tuned_kernels(module):
    """For each kernel that Triton tunes: its name, and the names by which it is tuned and those of its arguments."""
    kernels = {}
    for node in ast.walk(ast.parse(source(f"kernels/{module}"))):
        for decorator in getattr(node, "decorator_list", []):
            if ast.unparse(decorator).startswith("triton.autotune("):
                [key] = (ast.literal_eval(each.value) for each in decorator.keywords if each.arg == "key")
                kernels[node.name] = key, {argument.arg for argument in node.args.args}
    return kernels


def test_kernels_have_what_triton_3_9_refuses():
    module = upstream.TorchaoKernels.MODULE.rpartition(".")[2]
    unknown = [name for key, arguments in tuned_kernels(module).values() for name in key if name not in arguments]
    faults = {"unknown argument": bool(unknown), "sliced scalar": "expert_idx[:, None]" in source(f"kernels/{module}")}
    assert all(faults.values()), f"torchao has mended its kernels, {faults}: delete that part of TorchaoKernels."
    assert upstream.TorchaoKernels in sys.meta_path


def test_kernel_for_scales_is_tuned_for_each_number_of_rows(monkeypatch):
    name = "_triton_fp8_per_group_colwise_scales_dual_kernel"
    key, arguments = tuned_kernels("jagged_float8_scales")[name]
    assert key == ["K", "N_GROUPS"], "torchao tunes the kernel differently now: float8_grouped_mm() need not."
    module = importlib.import_module("torchao.prototype.moe_training.kernels.jagged_float8_scales")
    monkeypatch.setattr(module, name, kernel := SimpleNamespace(keys=key), raising=False)
    multiply = upstream.float8_grouped_mm()
    assert set(kernel.keys) <= arguments - {"K"}
    inspect.signature(multiply).bind("rows", "weights", offs="ends")


def test_torchao_multiplies_with_the_kernel_that_we_try(monkeypatch):
    assert "torch._scaled_grouped_mm(" in source("fp8_grouped_mm"), "Call torchao's new kernel in scaled_grouped_mm()."
    monkeypatch.setattr(torch, "_scaled_grouped_mm", kernel := mock.Mock())
    upstream.scaled_grouped_mm(torch.ones(32, 16), torch.ones(2, 16, 48), [16, 32])
    assert [tuple(each.shape) for each in kernel.call_args.args[2:]] == [(32,), (2, 48), (2,)]
