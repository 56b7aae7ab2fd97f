"""torchao's FP8 kernels for experts."""

from __future__ import annotations

import functools
import importlib
import importlib.machinery
import importlib.util
import types
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


class TorchaoKernels(importlib.machinery.SourceFileLoader):
    """An import hook that lets torchao 0.18 run on a GPU with Triton 3.9, whichever torch is beside it.

    One of its kernels is tuned by an argument that it does not have, which now fails at import. TorchTitan imports
    it whenever torchao is installed, even without FP8. Two kernels slice a scalar, which now fails in the first
    backward pass of FP8 experts. Neither the argument nor the slice affects a result.
    """

    MODULE = "torchao.prototype.moe_training.kernels.float8_rowwise"

    @classmethod
    def find_spec(cls, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == cls.MODULE else None
        if spec is not None and isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            spec.loader = cls(name, spec.loader.path)
        return spec

    def exec_module(self, module: types.ModuleType) -> None:
        from packaging.version import Version

        triton: Any = importlib.util.find_spec("triton") and importlib.import_module("triton")
        if triton is None or Version(triton.__version__).release < (3, 9):
            super().exec_module(module)
            return
        autotune = triton.autotune

        def repaired(kernel: Any, *, configs: Any, key: list[str], **options: Any) -> Any:
            if "expert_idx[:, None]" in getattr(kernel, "src", ""):
                kernel._unsafe_update_src(kernel.src.replace("expert_idx[:, None]", "expert_idx"))
            return autotune(configs, [name for name in key if name in kernel.arg_names], **options)(kernel)

        triton.autotune = lambda **options: functools.partial(repaired, **options)
        try:
            super().exec_module(module)
        finally:
            triton.autotune = autotune


def float8_grouped_mm() -> Callable[..., Any]:
    """Return torchao's differentiable FP8 version of ``torch._grouped_mm(rows, weights, offs=...)``.

    torchao's public way is a tensor subclass, which would end up in checkpoints and outer steps. TorchTitan's MXFP8
    experts call the same function.

    torchao 0.18 benchmarks 36 variants of one kernel for each new number of rows, which takes seconds. With expert
    parallelism that number changes in every layer and step, so the kernel is tuned per shape of the weights instead.
    """
    from torchao.prototype.moe_training.config import Float8TrainingOpConfig
    from torchao.prototype.moe_training.kernels import jagged_float8_scales
    from torchao.prototype.moe_training.utils import _quantize_then_scaled_grouped_mm

    kernel: Any = getattr(jagged_float8_scales, "_triton_fp8_per_group_colwise_scales_dual_kernel", None)
    if getattr(kernel, "keys", None) == ["K", "N_GROUPS"]:
        kernel.keys = ["N1", "N2", "N_GROUPS"]
    return functools.partial(_quantize_then_scaled_grouped_mm, config=Float8TrainingOpConfig())


def scaled_grouped_mm(rows: torch.Tensor, weights: torch.Tensor, ends: list[int]) -> torch.Tensor:
    """Multiply FP8 rows by the FP8 weights of their experts, with scales of 1, in the kernel that torchao calls."""
    import torch

    scales = (torch.ones(shape, device=rows.device) for shape in (len(rows), (len(weights), weights.shape[-1])))
    offsets = torch.tensor(ends, dtype=torch.int32, device=rows.device)
    return torch._scaled_grouped_mm(rows, weights, *scales, offsets, out_dtype=torch.bfloat16)  # type: ignore[arg-type]
