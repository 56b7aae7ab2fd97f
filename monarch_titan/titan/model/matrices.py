"""The matrices of a model's blocks, and the iteration that orthogonalizes them, for Muon and for outer steps."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torchtitan.components.checkpointer.utils import canonical_fqn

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
    """Return whether a parameter is a trained matrix of a block, or a stack of them, such as the experts'."""
    return parameter.requires_grad and parameter.ndim > 1 and bool(BLOCK.match(name)) and not OTHERS.search(name)


@dataclass(frozen=True, kw_only=True, slots=True)
class FusedHeads:
    """The rows of a fused QKV weight. Those of query, key and value alternate by groups of heads."""

    heads_per_kv: int
    head_dim: int

    def split(self, matrices: torch.Tensor) -> Sequence[torch.Tensor]:
        """Return views of query, key and value in whole matrices, as (groups, heads, head_dim, columns)."""
        heads = [self.heads_per_kv, 1, 1]
        return matrices.view(-1, sum(heads), self.head_dim, matrices.size(-1)).split(heads, dim=1)


def block_matrices(model_parts: Iterable[torch.nn.Module]) -> dict[str, FusedHeads | None]:
    """Map the canonical name of each parameter that ``is_matrix`` to its heads, if it is a fused QKV weight."""
    found: dict[str, FusedHeads | None] = {}
    for model in model_parts:
        fused = {
            canonical_fqn(f"{name}.wqkv.weight"): _heads_of(module)
            for name, module in model.named_modules()
            if hasattr(module, "wqkv") and hasattr(module, "heads_per_kv")
        }
        names = (canonical_fqn(name) for name, each in model.named_parameters() if is_matrix(name, each))
        found |= {name: fused.get(name) for name in names}
    return found


def _heads_of(module: Any) -> FusedHeads:
    return FusedHeads(heads_per_kv=module.heads_per_kv, head_dim=module.head_dim)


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
