"""Count a model's parameters, activations and cost per token from its modules.

Activations are an estimate. As in Korthikanti et al. 2022 (https://arxiv.org/abs/2205.05198, section 4.1), it adds up
the tensors that autograd saves, in elements per token and transformer block. Their 34 bytes per hidden element apply to
GPT. With SwiGLU, no dropout and attention that saves no scores, a block of hidden size d saves

    2 d            the residual stream before each of the two norms
    norms          the output of each norm, including MLA's low-rank norms
    linears        the output of each linear layer: q, k, v, their low-rank forms, gate and up projection of SwiGLU
    h v + 2 h      attention's result and its fp32 log-sum-exp, h heads of size v
    h k            MLA only: keys of size k put together for every head
    2 f            SwiGLU of size f: the activated gate and its product with the up projection
    K (3 d + 4 f)  K experts per token, of size f: the token sent, received and returned, and their SwiGLU

The output of a row-parallel layer joins the residual stream and is counted once, as the input of the next norm. Tokens
are assumed to spread evenly over the experts. Tensor parallelism divides the outputs of column-parallel layers and,
with sequence parallelism, the residual stream and the block's norms. Context parallelism divides the tokens.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from monarch_titan.titan.contract import TokenCosts
from monarch_titan.titan.model.matrices import muon_flops
from monarch_titan.titan.model.model_parts import RankModel, axis_size, sharded_dim
from monarch_titan.titan.user_code.inspection import InspectionFailed

OPTIMIZER_STATES = {"Adam": 2, "AdamW": 2, "DistMuon": 1}
"""The number of parameter-sized state tensors of each optimizer."""

LOGIT_BYTES = 2 + 4 + 4 + 4
"""Bytes per logit: its bf16 value and, for the loss, its value, log-probability and gradient in fp32."""

# Elementwise reads and writes in a forward pass, per element of the hidden states (a block's norms, sums and copies),
# of a linear layer's output (rotary embeddings and SwiGLU, on average) and of a token sent to an expert and back.
HIDDEN_ACCESSES = 12.0
OUTPUT_ACCESSES = 1.5
DISPATCH_ACCESSES = 4.0


@dataclass(frozen=True, kw_only=True, slots=True)
class BlockActivations:
    """Elements per token that a transformer block saves with no, selective (0.3) and full checkpointing."""

    everything: float
    selected: float
    input: float


def block(layer: nn.Module, *, sequence_parallel: bool) -> BlockActivations:
    """Count the saved elements per token of a sharded transformer block."""
    linears = norms = attention = experts = delivered = swiglu = 0.0
    tp = tp_degree(layer)
    hidden = hidden_size(layer)
    sequence = tp if sequence_parallel else 1
    into_residual = {getattr(module, name, None) for module in layer.modules() for name in ("wo", "w2")}
    children = set(layer.children())
    for module in layer.modules():
        if isinstance(module, nn.Linear) and module not in into_residual:
            linears += output_size(module)
        elif isinstance(module, nn.RMSNorm | nn.LayerNorm):
            norms += math.prod(module.normalized_shape) / (sequence if module in children else 1)
        elif isinstance(gate := getattr(module, "w13", getattr(module, "w1", None)), nn.Linear):
            swiglu += 2 * output_size(gate) / _stacked(gate)
        elif hasattr(module, "routed_experts"):
            experts, delivered = _experts(module, hidden, tp)
        elif is_attention(module):
            attention += _attention(module) / tp
    residual = hidden / sequence
    everything = 2 * residual + norms + linears + attention + swiglu + experts
    selected = residual + sum(map(output_size, _in_call_order(layer)[::2])) + attention + delivered
    return BlockActivations(everything=everything, selected=min(selected, everything), input=residual)


def _in_call_order(layer: nn.Module) -> list[nn.Linear]:
    """Return a block's linear layers as the forward pass calls them. SwiGLU defines ``w2`` before ``w3``."""
    named = [(name, module) for name, module in layer.named_modules() if isinstance(module, nn.Linear)]
    linears = dict(named)
    swapped = {"w2": "w3", "w3": "w2"}
    return [linears.get(name[:-2] + swapped.get(name[-2:], name[-2:]), module) for name, module in named]


def hidden_size(layer: nn.Module) -> int:
    """Return the hidden size, taken from the block's first norm or, with custom norms, its first linear layer."""
    for child in layer.children():
        if isinstance(child, nn.RMSNorm | nn.LayerNorm):
            return math.prod(child.normalized_shape)
    return next(module.in_features for module in layer.modules() if isinstance(module, nn.Linear))


def tp_degree(layer: nn.Module) -> int:
    sizes = {axis_size(p, "tp") for p in layer.parameters() if sharded_dim(p, "tp") is not None}
    return max(sizes, default=1)


def output_size(linear: nn.Linear) -> float:
    """Return a linear layer's output elements per token on one rank."""
    split = sharded_dim(linear.weight, "tp") == linear.weight.ndim - 2
    return _stacked(linear) * linear.out_features / (axis_size(linear.weight, "tp") if split else 1)


def _stacked(linear: Any) -> int:
    """Return the number of projections in a linear layer. TorchTitan 0.4 stacks SwiGLU's gate and up projection."""
    return getattr(linear, "num_linears", 1)


def is_attention(module: nn.Module) -> bool:
    """Return whether a module is softmax attention with its projections."""
    return all(hasattr(module, name) for name in ("inner_attention", "wo", "n_heads"))


def _expert_weights(moe: Any) -> list[torch.Tensor]:
    """Return the matrices of all routed experts, without their biases."""
    return [weight for name, weight in moe.routed_experts.named_parameters() if weight.ndim > 2 and "bias" not in name]


def _blocks(model: Any) -> list[Any]:
    """Return a model's blocks, which are in a ModuleDict or a ModuleList."""
    if not isinstance(layers := getattr(model, "layers", None), nn.Module):
        raise InspectionFailed(f"{type(model).__name__} has no blocks in a module named layers")
    return list(layers.children())


def uncounted_attention(model: Any) -> int:
    """Return the number of blocks with another kind of attention, of which only the projections are counted."""
    return sum(not any(map(is_attention, layer.modules())) for layer in _blocks(model))


def _mla_queries(attention: Any) -> int:
    if hasattr(attention, "qk_head_dim"):
        return attention.n_heads * attention.qk_head_dim
    return attention.wq_b.out_features


def _attention(attention: Any) -> float:
    """Return the elements per token of attention's output, its log-sum-exp and MLA's keys, over all heads."""
    heads = attention.n_heads
    keys = _mla_queries(attention) if hasattr(attention, "kv_lora_rank") else 0
    return attention.wo.in_features + 2 * heads + keys


def _experts(moe: Any, dim: int, tp: int) -> tuple[float, float]:
    """Return the routed experts' saved elements per token, and how many of them come from all-to-all."""
    weights = _expert_weights(moe)
    size = sum(weight.numel() for weight in weights) / (3 * dim * moe.router.num_experts)
    top_k = moe.router.top_k
    if any(sharded_dim(weight, "ep") is not None for weight in weights):
        # With expert parallelism, each rank of a tensor-parallel group dispatches a share of the tokens.
        return top_k * (3 * dim + 4 * size) / tp, top_k * 2 * dim / tp
    return top_k * (3 * dim + 4 * size / tp), 0


# A rank ---------------------------------------------------------------------------------------------------------------


Count = Callable[[nn.Module], float]
"""Returns the elements per token that a sharded block saves."""


def peak_elements(
    rank_model: RankModel, everything: Count, kept: Count | None, microbatches: int
) -> tuple[float, float]:
    """Return a rank's peak of saved elements per token: of its micro-batches in flight, and of one recomputed block.

    Args:
        everything: counts a block without checkpointing.
        kept: counts a checkpointed block; None without checkpointing.
    """
    stages = [_blocks(module) for module in rank_model.modules]
    recomputed = max((everything(layer) for stage in stages for layer in stage), default=0.0) if kept else 0.0
    return _in_flight(rank_model, [sum(map(kept or everything, stage)) for stage in stages], microbatches), recomputed


def _in_flight(rank_model: RankModel, kept: list[float], microbatches: int) -> float:
    """Return the peak of the elements per token that this rank's stages save, by replaying the pipeline schedule."""
    if rank_model.schedule is None:
        return sum(kept)
    order = rank_model.schedule.pipeline_order
    if not order:
        return sum(kept) * microbatches
    steps = [
        step for action in order[rank_model.coordinates["pp"]] if action for step in action.sub_actions or (action,)
    ]
    stages = sorted({step.stage_index for step in steps})
    size = dict(zip(stages, kept, strict=True))
    held = 0.0
    peak = 0.0
    for step in steps:
        if step.computation_type.name == "FORWARD":
            held += size[step.stage_index]
        elif step.computation_type.name in ("FULL_BACKWARD", "BACKWARD_WEIGHT"):
            held -= size[step.stage_index]
        peak = max(peak, held)
    return peak


def loss_bytes(rank_model: RankModel, loss: Any, tokens: int) -> int:
    """Return the bytes of the logits of one loss chunk, plus the fp32 gradient of the hidden states."""
    heads = [module.lm_head for module in rank_model.modules if getattr(module, "lm_head", None) is not None]
    if not heads:
        return 0
    chunks = getattr(loss, "num_chunks", 1)
    gathered = 4 * heads[0].in_features if chunks > 1 else 0
    return int(tokens * (output_size(heads[0]) * LOGIT_BYTES / chunks + gathered))


# Totals ---------------------------------------------------------------------------------------------------------------


def costs(model: Any) -> TokenCosts:
    """Return the cost per token of an unsharded model, which may be on the meta device."""
    layers = _blocks(model)
    total = TokenCosts(
        layers=len(layers),
        hidden=model.lm_head.in_features,
        matrices=0.0,
        vocabulary=model.lm_head.out_features,
        attention=0.0,
        between=HIDDEN_ACCESSES * len(layers) * model.lm_head.in_features,
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        muon=muon_flops(model),
    )
    for layer in layers:
        into_residual = {getattr(module, name, None) for module in layer.modules() for name in ("wo", "w2")}
        for module in layer.modules():
            if isinstance(module, nn.Linear):
                outputs = 0 if module in into_residual else output_size(module)
                matrices = total.matrices + math.prod(module.weight.shape)
                total = replace(total, matrices=matrices, between=total.between + OUTPUT_ACCESSES * outputs)
            elif hasattr(module, "routed_experts"):
                total = _with_experts(total, module)
            elif is_attention(module):
                values = module.wo.in_features
                queries = _mla_queries(module) if hasattr(module, "kv_lora_rank") else values
                total = replace(total, attention=total.attention + queries + values)
    return total


def _with_experts(total: TokenCosts, moe: Any) -> TokenCosts:
    experts = moe.router.num_experts
    top_k = moe.router.top_k
    held = sum(weight.numel() for weight in _expert_weights(moe))
    inner = held / (3 * total.hidden * experts)
    return replace(
        total,
        matrices=total.matrices + held * top_k / experts,
        between=total.between + top_k * (OUTPUT_ACCESSES * 2 * inner + DISPATCH_ACCESSES * total.hidden),
        experts=total.experts + held,
        dispatched=total.dispatched + top_k * total.hidden,
        top_k=top_k,
    )


def parameter_counts(model: Any) -> tuple[int, int]:
    """Return the total number of parameters and the number that is active per token."""
    total = active = sum(parameter.numel() for parameter in model.parameters())
    for module in model.modules():
        if hasattr(module, "routed_experts"):
            numel = sum(parameter.numel() for parameter in module.routed_experts.parameters())
            active -= numel - numel * module.router.top_k // module.router.num_experts
    return total, active
