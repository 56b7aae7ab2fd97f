"""Estimate the memory and the repeated work of a remat policy of TorchTitan 0.4.

A block saves its input. All code outside of named regions is recomputed, such as norms, RoPE and SwiGLU. A saved region
keeps those of its results that recomputed code or the backward pass reads. In elements per token, with hidden size d
and K experts of size f per token:

    linear            its output, unless that goes only to a saved reduction or to the block's last sum
    tp_gather         d, with tensor parallelism
    tp_reduce         the output of attention
    inner_attention   its output and its fp32 log-sum-exp
    dispatch          K d, with expert parallelism
    w13.grouped_mm    2 K f
    w2.grouped_mm     K d, which a saved ``combine`` keeps in its place unless a bias is added in between
"""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatch
from typing import Any

from torch import nn
from torchtitan.models.common.activation import SwiGLU
from torchtitan.models.common.linear import ColumnParallelLinear, GroupedLinear, Linear
from torchtitan.models.common.linear.hi_mid_lo_linear import HiMidLoLinear
from torchtitan.models.common.moe import MoE

from monarch_titan.titan.contract import blocks_of
from monarch_titan.titan.model.model_parts import sharded_dim
from monarch_titan.titan.model.model_size import block, hidden_size, is_attention, output_size, tp_degree

ELEMENTWISE = 0.01
"""The share of a block's operations that are outside of all regions, and recomputed under every policy."""


def _saves(policy: Any, region: str) -> bool:
    saved, recomputed = (
        any(fnmatch(region, pattern) for pattern in patterns)
        for patterns in (policy.save_regions, policy.recompute_regions)
    )
    return saved and not recomputed


def _gathers(module: nn.Module) -> bool:
    """Return whether a module gathers its input for tensor parallelism. MLA does so once for all its projections."""
    return isinstance(module, ColumnParallelLinear) or hasattr(module, "kv_lora_rank")


def all_elements(layer: Any, *, sequence_parallel: bool, fused: bool) -> float:
    """Return the elements per token that a sharded block saves without remat.

    This adds to the common count: gathered inputs, norms of each head, and the intermediate results of activations
    that are longer than SwiGLU, unless they are ``fused`` by compilation.
    """
    total = block(layer, sequence_parallel=sequence_parallel).everything
    tp = tp_degree(layer)
    for module in layer.modules():
        if sequence_parallel and _gathers(module):
            total += hidden_size(layer) * (1 - 1 / tp)
        if hasattr(module, "qkv_linear") and getattr(module, "k_norm", None) is not None:
            total += (module.n_heads + module.n_kv_heads) * module.head_dim / tp
        if isinstance(module, MoE) and not fused:
            experts = module.routed_experts
            if hasattr(experts, "activation_fn") and type(experts.activation_fn) is not SwiGLU:
                total += 3 * module.router.top_k * experts.w13.out_features / tp
    return total


def saved_elements(layer: nn.Module, policy: Any, *, sequence_parallel: bool) -> float:
    """Return the elements per token that a sharded block keeps until its backward pass."""
    hidden = hidden_size(layer)
    tp = tp_degree(layer)
    residual = hidden / tp if sequence_parallel else hidden
    regions = _regions(layer, policy, hidden, residual, tp)
    return residual + sum(elements for region, elements in regions if _saves(policy, region))


def _regions(layer: Any, policy: Any, hidden: int, residual: float, tp: int) -> Iterator[tuple[str, float]]:
    """Yield the regions of a block, each with the elements per token that it keeps if it is saved."""
    for name, module in layer.named_modules():
        if tp > 1 and _gathers(module):
            yield f"{name}.tp_gather", hidden
        if isinstance(module, HiMidLoLinear):  # a router: float32, and each rank has a share of the tokens
            yield f"{name}.linear", 2 * module.out_features / tp
        elif isinstance(module, Linear) and name.endswith((".wo", ".w2")):
            if name.endswith(".wo"):
                yield f"{name}.tp_reduce" if tp > 1 else f"{name}.linear", residual
            if tp > 1 and not _saves(policy, f"{name}.tp_reduce"):
                yield f"{name}.linear", hidden
        elif isinstance(module, Linear):
            yield f"{name}.linear", output_size(module)
        elif is_attention(module):
            yield f"{name}.inner_attention", (module.wo.in_features + 2 * module.n_heads) / tp
        elif isinstance(module, MoE):
            yield from _expert_regions(f"{name}.routed_experts", module, policy, tp)


def _expert_regions(name: str, moe: Any, policy: Any, tp: int) -> Iterator[tuple[str, float]]:
    w13 = moe.routed_experts.w13
    rows = moe.router.top_k / tp
    returned = f"{name}.w2.grouped_mm"
    if sharded_dim(w13.weight, "ep") is not None:
        yield f"{name}.token_dispatcher.dispatch", rows * w13.in_features
        if _saves(policy, combine := f"{name}.token_dispatcher.combine"):
            if hasattr(w13, "bias"):
                yield returned, rows * w13.in_features
            returned = combine
    yield f"{name}.w13.grouped_mm", rows * 2 * w13.out_features
    yield returned, rows * w13.in_features


def recomputed_share(config: Any) -> float:
    """Return the share of the blocks' matrix products that the backward pass repeats: 0 without remat, 1 with full."""
    if (policy := config.activation_remat) is None:
        return 0.0
    products = [product for layer in blocks_of(config.model) for product in _products(layer)]
    repeated = sum(size for region, size in products if not _saves(policy, region))
    return max(ELEMENTWISE, repeated / max(1, sum(size for _, size in products)))


def _products(layer: Any) -> Iterator[tuple[str, int]]:
    """Yield the region of each matrix product in a block's configuration, and its multiplications per token."""
    top_k = next((moe.router.top_k for _, moe, *_ in layer.traverse(MoE.Config)), 1)
    for kind, region, uses in ((Linear, "linear", 1), (GroupedLinear, "grouped_mm", top_k)):
        for name, each, *_ in layer.traverse(kind.Config):
            yield f"{name}.{region}", uses * each.num_linears * each.in_features * each.out_features
