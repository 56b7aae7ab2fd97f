"""Torch's global settings that change results, on their way from a program to its ranks."""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import sys
from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import Any

import torch

ATTRIBUTES = (
    "cudnn.allow_tf32",
    "fp32_precision",
    "cuda.matmul.fp32_precision",
    "cuda.matmul.allow_bf16_reduced_precision_reduction",
    "cuda.matmul.allow_fp16_reduced_precision_reduction",
    "cuda.matmul.allow_fp16_accumulation",
    "cudnn.fp32_precision",
    "cudnn.conv.fp32_precision",
    "cudnn.benchmark",
    "cudnn.deterministic",
    "cudnn.enabled",
    "mkldnn.enabled",
    "mkldnn.matmul.fp32_precision",
)
"""Below ``torch.backends``. The older ways to choose TF32 come first, because each also sets a newer one."""

COMPILER = ("torch._dynamo.config", "torch._inductor.config", "torch._functorch.config")


def _accessors() -> dict[str, tuple[Callable[[], Any], Callable[[Any], object]]]:
    """Return the getter and the setter of each setting."""
    cuda = torch.backends.cuda
    found: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {
        "float32_matmul_precision": (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
        "default_dtype": (torch.get_default_dtype, torch.set_default_dtype),
        "deterministic": (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
        "anomaly": (torch.is_anomaly_enabled, torch.set_anomaly_enabled),
        "flush_denormal": (lambda: sys.float_info.min / 2 == 0, torch.set_flush_denormal),  # torch has no getter
    }
    for kernel in ("flash", "mem_efficient", "math", "cudnn"):
        found[f"{kernel}_sdp"] = getattr(cuda, f"{kernel}_sdp_enabled"), getattr(cuda, f"enable_{kernel}_sdp")
    for path in ATTRIBUTES:
        owner, _, name = f"backends.{path}".rpartition(".")
        holder = attrgetter(owner)(torch)
        found[path] = functools.partial(getattr, holder, name), functools.partial(setattr, holder, name)
    return found


def torch_settings() -> dict[str, Any]:
    """Return the settings of this process. Of the compiler's many, only those that are not at their default."""
    settings = {}
    for name, (read, _) in _accessors().items():
        with contextlib.suppress(RuntimeError):  # an older way to choose TF32 cannot be read after a newer one is used
            settings[name] = read()
    for module in filter(sys.modules.__contains__, COMPILER):
        for line in sys.modules[module].codegen_config().splitlines():
            name, _, value = line.partition(" = ")
            with contextlib.suppress(SyntaxError, ValueError):  # a function, or an import for one
                settings[name] = ast.literal_eval(value)
    return settings


def apply_settings(wanted: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
    """Take a program's settings, except those that the user's function has changed in this rank since ``defaults``."""
    present = torch_settings()
    accessors = _accessors()
    for name, value in wanted.items():
        if present.get(name, ...) != defaults.get(name, ...) or value == present.get(name, ...):
            continue
        if name in accessors:
            accessors[name][1](value)
        else:
            module = next(each for each in COMPILER if name.startswith(f"{each}."))
            setattr(importlib.import_module(module), name.removeprefix(f"{module}."), value)
