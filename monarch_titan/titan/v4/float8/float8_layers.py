"""FP8 linear layers and experts for TorchTitan 0.4, which has none for Hopper and MI300 GPUs.

The layers replace only the local matrix product, through the methods that TorchTitan provides for quantization.
Parameters, checkpoints, tensor parallelism and remat regions are those of the plain layers. The products are torchao's,
with the settings that TorchTitan 0.3 uses. torchao selects the format when it is imported: E4M3 FNUZ on MI300X and
MI325X, else E4M3.

TorchTitan 0.4 stacks SwiGLU's gate and up projection, so they share scales in the gradient of their input. Rowwise
scales are powers of two, so this changes only values that are too small for a normal FP8 number.
"""

from __future__ import annotations

import functools
import itertools
from dataclasses import dataclass
from typing import Any

import torch
from torchao.float8 import Float8LinearConfig, ScalingGranularity
from torchao.float8 import float8_linear as torchao_linear
from torchao.float8.config import e4m3_dtype
from torchao.float8.float8_utils import tensor_to_scale, to_fp8_saturated
from torchtitan.distributed.local_compile import local_compile
from torchtitan.models.common.linear import Linear

from monarch_titan import upstream

REGION = "float8_linear"
"""The entry of ``model.local_compile_regions`` that fuses the casts of a linear layer."""


class Float8Linear(Linear):
    """A linear layer whose three matrix products are in FP8, with dynamic scales."""

    @dataclass(kw_only=True, slots=True)
    class Config(Linear.Config):
        recipe_name: str = "rowwise"
        emulate: bool = False

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.emulate = config.emulate
        self.settings = _settings(config.recipe_name, config.emulate)

    def _linear(self, input: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
        if self.emulate and weight.ndim == 3:  # one scale per projection
            output = torch.cat([_product(input, matrix, *self.settings) for matrix in weight], dim=-1)
        else:
            output = _product(input, weight, *self.settings)
        return output if bias is None else output + bias.flatten().to(output.dtype)


@functools.cache
def _settings(recipe_name: str, emulate: bool) -> tuple[Any, Any]:
    """Return torchao's settings of the products and of the casts. As in 0.3, emulation has one scale per tensor."""
    casts = Float8LinearConfig(emulate=True) if emulate else Float8LinearConfig.from_recipe_name(recipe_name)
    return torchao_linear.Float8Linear(1, 1, config=casts, device="meta").linear_mm_config, casts


# Each shape of a weight is compiled for training and for validation. Without emulate_precision_casts, compiled rowwise
# scaling can give NaN: https://github.com/pytorch/pytorch/issues/150859
@local_compile(REGION, batch_invariant=False, recompile_limit=256, options={"emulate_precision_casts": True})
def _product(input: torch.Tensor, weight: torch.Tensor, products: Any, casts: Any) -> torch.Tensor:
    return torchao_linear.matmul_with_hp_or_float8_args.apply(input, weight.flatten(0, -2).t(), products, casts)


@functools.cache
def float8_experts(base: Any) -> Any:
    """Return the FP8 version of ``GroupedLinear`` or of a subclass, such as GPT-OSS's with a bias.

    Unless it is emulated, the number of rows of each expert must be a multiple of 16.
    """

    class Float8GroupedLinear(base):
        @dataclass(kw_only=True, slots=True)
        class Config(base.Config):
            emulate: bool = False

        def __init__(self, config: Config) -> None:
            super().__init__(config)
            self.multiply = _emulated_grouped_mm if config.emulate else upstream.float8_grouped_mm()

        def _grouped_mm(
            self,
            *,
            input_RI: torch.Tensor,  # noqa: N803 (TorchTitan passes them by name)
            weight_EOI: torch.Tensor,  # noqa: N803
            offsets_E: torch.Tensor,  # noqa: N803
        ) -> torch.Tensor:
            return self.multiply(input_RI, weight_EOI.bfloat16().transpose(-2, -1), offs=offsets_E)

    return Float8GroupedLinear


def _emulated_grouped_mm(rows: torch.Tensor, weights: torch.Tensor, offs: torch.Tensor) -> torch.Tensor:
    """Multiply (rows, in) by (experts, in, out) with the rounding of torchao's kernels, on any device.

    ``offs`` holds the end of each expert's rows. The result is zero in the rows after the last expert's.
    """
    ends = offs.tolist()
    *groups, unused = rows.split([end - start for start, end in itertools.pairwise([0, *ends, len(rows)])])
    products = [_EmulatedProduct.apply(group, weight) for group, weight in zip(groups, weights, strict=True)]
    return torch.cat([*products, rows.new_zeros(len(unused), weights.shape[-1])])


class _EmulatedProduct(torch.autograd.Function):
    """A matrix product and its gradients, each with operands that are rounded to FP8 along the summed dimension."""

    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(rows, weight)
        return (_rounded(rows, -1) @ _rounded(weight, 0)).to(rows.dtype)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        rows, weight = ctx.saved_tensors
        (grad,) = grads
        return _rounded(grad, -1) @ _rounded(weight, -1).t(), _rounded(rows, 0).t() @ _rounded(grad, 0)


def _rounded(matrix: torch.Tensor, dim: int) -> torch.Tensor:
    """Return the float32 values of a matrix after a cast to FP8 with power-of-two scales along ``dim``."""
    if not matrix.numel():
        return matrix.float()
    axiswise = ScalingGranularity.AXISWISE
    scale = tensor_to_scale(
        matrix, e4m3_dtype, scaling_granularity=axiswise, axiswise_dim=dim, round_scales_to_power_of_2=True
    )
    return to_fp8_saturated(matrix.float() * scale, e4m3_dtype).float() / scale
