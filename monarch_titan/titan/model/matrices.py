"""The matrices of a model's blocks, and the iteration that orthogonalizes them, for Muon and for outer steps."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from monarch_titan.titan import compat

BLOCK = re.compile(r".*?layers\.\d+\.")
OTHERS = re.compile(r"bias[^.]*$|\.router\.|conv|embed|lora_[ab]")
"""Parameters of a block that have several dimensions, but do not map one hidden state to another. LoRA's
adapters would need a much higher rate with Muon."""

COEFFICIENTS = (3.4445, -4.7750, 2.0315)
ITERATIONS = 5
EPSILON = 1e-7
"""These three are the defaults of torch's and TorchTitan's Muon."""


def is_matrix(name: str, parameter: torch.Tensor) -> bool:
    """Return whether a parameter is a matrix of a block, or a stack of them, such as the experts'."""
    return parameter.ndim > 1 and bool(BLOCK.match(name)) and not OTHERS.search(name)


@dataclass(frozen=True, kw_only=True, slots=True)
class FusedLayout:
    """The layout of a weight that holds several matrices. They take turns in its memory, with a few rows each."""

    rows: tuple[int, ...]
    """The rows of each matrix in one turn."""
    columns: int
    row_dim: int = -2
    """The dimension of the weight along which the matrices' rows run."""

    def split(self, weights: torch.Tensor) -> Sequence[torch.Tensor]:
        """Return a view of each matrix in whole weights, as (turns, rows, columns)."""
        return weights.view(-1, sum(self.rows), self.columns).split(self.rows, dim=1)

    def shapes(self, elements: int) -> list[tuple[int, int]]:
        """Return the rows and columns of each matrix in a weight of that many elements."""
        turns = elements // (sum(self.rows) * self.columns)
        return [(turns * rows, self.columns) for rows in self.rows]


def block_matrices(model_parts: Iterable[torch.nn.Module], *, frozen: bool = False) -> dict[str, FusedLayout | None]:
    """Map the canonical name of each trained, or also ``frozen``, matrix of a block to its layout, if it is fused."""
    from torchtitan.components.checkpointer.utils import canonical_fqn

    found: dict[str, FusedLayout | None] = {}
    for model in model_parts:
        qkv = fused_qkv([model])
        named = ((name, each) for name, each in model.named_parameters() if frozen or each.requires_grad)
        matrices = ((canonical_fqn(name), each) for name, each in named if is_matrix(name, each))
        found |= {name: qkv.get(name) or _fused_gate(name, each) for name, each in matrices}
    return found


def fused_qkv(model_parts: Iterable[torch.nn.Module]) -> dict[str, FusedLayout]:
    """Map the canonical name of each fused weight of query, key and value to its layout."""
    from torchtitan.components.checkpointer.utils import canonical_fqn

    modules = (each for model in model_parts for each in model.named_modules())
    return {
        canonical_fqn(f"{name}.wqkv.weight"): _heads_of(module)
        for name, module in modules
        if hasattr(module, "wqkv") and hasattr(module, "heads_per_kv")
    }


def _heads_of(module: Any) -> FusedLayout:
    rows = module.heads_per_kv * module.head_dim, module.head_dim, module.head_dim
    return FusedLayout(rows=rows, columns=module.wqkv.weight.size(-1))


def _fused_gate(name: str, parameter: torch.Tensor) -> FusedLayout | None:
    """Return the layout of a gate and an up projection in one weight.

    The ``w13.weight`` of TorchTitan 0.4 needs none. It is (2, hidden, dim), which is a stack of two matrices.
    """
    rows, columns = parameter.shape[-2:]
    if name.endswith(".w13") and rows == 2:  # TorchTitan 0.3's fused_swiglu has (hidden, 2, dim)
        return FusedLayout(rows=(1, 1), columns=columns, row_dim=-3)
    if name.endswith(".mlp1_weight_EGD"):  # in the gpt-oss of TorchTitan 0.3, the rows alternate
        return FusedLayout(rows=(1, 1), columns=columns)
    if name.endswith(".gate_up_proj.weight"):  # the Phi-3 and GLM of transformers have the gate's rows first
        return FusedLayout(rows=(rows // 2, rows - rows // 2), columns=columns)
    return None


def orthogonal(matrices: torch.Tensor) -> torch.Tensor:
    """Bring the singular values of each matrix in (count, rows, columns) near 1, in their bfloat16 or float32."""
    iterate = orthogonal_in_float32 if matrices.dtype == torch.float32 else compat.orthogonal_in_bfloat16
    return iterate(matrices, ns_coefficients=COEFFICIENTS, ns_steps=ITERATIONS, eps=EPSILON)


def orthogonal_in_float32(
    matrices: torch.Tensor, *, ns_coefficients: tuple[float, float, float], ns_steps: int, eps: float
) -> torch.Tensor:
    """Bring the singular values of each matrix in (..., rows, columns) near 1, by Newton-Schulz iterations."""
    first, third, fifth = ns_coefficients
    is_tall = matrices.size(-2) > matrices.size(-1)
    wide = (matrices.mT if is_tall else matrices).float()
    wide = wide / torch.linalg.matrix_norm(wide, keepdim=True).clamp(min=eps)
    for _ in range(ns_steps):
        square = wide @ wide.mT
        wide = first * wide + (third * square + fifth * square @ square) @ wide
    return wide.mT if is_tall else wide


def orthogonal_flops(shape: Sequence[int]) -> float:
    """Return the FLOPs of ``orthogonal`` for a tensor of (..., rows, columns)."""
    short, long = sorted(shape[-2:])
    return ITERATIONS * math.prod(shape) * short * (4 + 2 * short / long)


def muon_flops(model: torch.nn.Module) -> float:
    """Return the FLOPs of Muon's step on an unsharded model."""
    named = model.named_parameters()
    return sum(orthogonal_flops(each.shape) for name, each in named if each.requires_grad and is_matrix(name, each))
