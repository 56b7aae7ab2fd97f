"""Count a model's parameters, optimizer state, activations and cost per token from its modules.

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

TorchTitan's selective checkpointing saves the block's input, every second matrix product and the outputs of attention
and all-to-all. Full checkpointing saves only the input. Both recompute one block at a time and then hold all of its
activations. A memory budget interpolates linearly between full checkpointing (0) and none (1).
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC
from torchtitan.models.common.feed_forward import FeedForward
from torchtitan.models.common.moe import MoE

from monarch_titan.titan.port import Costs
from monarch_titan.titan.v3.facts import facts
from monarch_titan.titan.v3.meta_model import Part, axis_size, local, sharded_dim

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


OPTIMIZER_STATES = {"Adam": 2, "AdamW": 2, "DistMuon": 1}
"""The number of parameter-sized state tensors of each optimizer."""

LOGIT_BYTES = 2 + 4 + 4 + 4
"""Bytes per logit: its bf16 value and, because the loss is computed in fp32, a copy, log-probability and gradient."""

# Elementwise reads and writes in a forward pass, per element of the hidden states (a block's norms, sums and copies),
# of a linear layer's output (rotary embeddings and SwiGLU, on average) and of a token sent to an expert and back.
HIDDEN_ACCESSES, OUTPUT_ACCESSES, DISPATCH_ACCESSES = 12.0, 1.5, 4.0


@dataclass(frozen=True, kw_only=True, slots=True)
class Block:
    """Elements per token that a transformer block saves with no, selective and full checkpointing."""

    everything: float
    selected: float
    input: float


def block(layer: nn.Module, *, sequence_parallel: bool) -> Block:
    """Count the saved elements per token of a sharded transformer block."""
    linears = norms = attention = experts = delivered = swiglu = 0.0
    tp, hidden = _tp(layer), _hidden_size(layer)
    sequence = tp if sequence_parallel else 1
    into_residual = {getattr(module, name, None) for module in layer.modules() for name in ("wo", "w2")}
    children = set(layer.children())
    for module in layer.modules():
        if isinstance(module, nn.Linear) and module not in into_residual:
            linears += _rows(module)
        elif isinstance(module, nn.RMSNorm | nn.LayerNorm):
            norms += math.prod(module.normalized_shape) / (sequence if module in children else 1)
        elif isinstance(module, FeedForward):
            swiglu += 2 * _rows(module.w1)
        elif isinstance(module, MoE):
            experts, delivered = _experts(module, hidden, tp)
        elif hasattr(module, "inner_attention"):
            attention += _attention(module) / tp
    residual = hidden / sequence
    everything = 2 * residual + norms + linears + attention + swiglu + experts
    selected = residual + linears / 2 + attention + delivered
    return Block(everything=everything, selected=min(selected, everything), input=residual)


def _hidden_size(layer: nn.Module) -> int:
    """Return the hidden size, taken from the block's first norm."""
    norm = next(child for child in layer.children() if isinstance(child, nn.RMSNorm | nn.LayerNorm))
    return math.prod(norm.normalized_shape)


def _tp(layer: nn.Module) -> int:
    sizes = {axis_size(p, "tp") for p in layer.parameters() if sharded_dim(p, "tp") is not None}
    return max(sizes, default=1)


def _rows(linear: nn.Linear) -> float:
    """Return a linear layer's output elements per token on one rank."""
    return linear.out_features / (axis_size(linear.weight, "tp") if sharded_dim(linear.weight, "tp") == 0 else 1)


def _attention(attention: Any) -> float:
    """Return the elements per token of attention's output, its log-sum-exp and MLA's keys, over all heads."""
    heads = attention.n_heads
    keys = heads * attention.qk_head_dim if hasattr(attention, "kv_lora_rank") else 0
    return attention.wo.in_features + 2 * heads + keys


def _experts(moe: Any, dim: int, tp: int) -> tuple[float, float]:
    """Return the routed experts' saved elements per token, and how many of them come from all-to-all."""
    experts = moe.routed_experts.inner_experts
    weights = [weight for weight in experts.parameters() if weight.ndim == 3]
    size = sum(weight.numel() for weight in weights) / (3 * dim * experts.num_experts)
    top_k = moe.router.top_k
    if any(sharded_dim(weight, "ep") is not None for weight in weights):
        # With expert parallelism, each rank of a tensor-parallel group dispatches a share of the tokens.
        return top_k * (3 * dim + 4 * size) / tp, top_k * 2 * dim / tp
    return top_k * (3 * dim + 4 * size / tp), 0


# A rank ---------------------------------------------------------------------------------------------------------------


def activation_bytes(config: MonarchTrainer.Config, part: Part) -> int:
    """Return a rank's peak activation bytes: its micro-batches in flight plus one recomputed block."""
    tokens = tokens_per_microbatch(config)
    size = 2 if config.training.mixed_precision_param == "bfloat16" else 4
    sequence_parallel = config.parallelism.enable_sequence_parallel
    blocks = [[block(b, sequence_parallel=sequence_parallel) for b in m.layers.values()] for m in part.modules]
    kept = [sum(_kept(counts, config.activation_checkpoint) for counts in stage) for stage in blocks]
    everything = [counts.everything for stage in blocks for counts in stage]
    recomputed = 0.0
    if config.activation_checkpoint is not None and everything:
        recomputed = max(everything)
    return int((_in_flight(part, kept, config) + recomputed) * tokens * size)


def tokens_per_microbatch(config: MonarchTrainer.Config) -> int:
    """Return the number of tokens that pass through a rank's blocks at once."""
    options = facts(config)
    return options.microbatch * options.seq_len // options.cp


def _kept(counts: Block, checkpointing: Any) -> float:
    if checkpointing is None:
        return counts.everything
    if isinstance(checkpointing, FullAC.Config):
        return counts.input
    if isinstance(checkpointing, SelectiveAC.Config):
        return counts.selected
    assert isinstance(checkpointing, MemoryBudgetAC.Config)
    return counts.input + checkpointing.memory_budget * (counts.everything - counts.input)


def _in_flight(part: Part, kept: list[float], config: MonarchTrainer.Config) -> float:
    """Return the peak of the elements per token that this rank's stages save, by replaying the pipeline schedule."""
    if part.schedule is None:
        return sum(kept)
    microbatches = config.training.local_batch_size // config.parallelism.pipeline_parallel_microbatch_size
    order = part.schedule.pipeline_order
    if not order:
        return sum(kept) * microbatches
    steps = [step for action in order[part.coordinates["pp"]] if action for step in action.sub_actions or (action,)]
    stages = sorted({step.stage_index for step in steps})
    size = dict(zip(stages, kept, strict=True))
    held, peak = 0.0, 0.0
    for step in steps:
        if step.computation_type.name == "FORWARD":
            held += size[step.stage_index]
        elif step.computation_type.name in ("FULL_BACKWARD", "BACKWARD_WEIGHT"):
            held -= size[step.stage_index]
        peak = max(peak, held)
    return peak


def logit_bytes(config: MonarchTrainer.Config, part: Part) -> int:
    """Return the bytes of the logits of one loss chunk, plus the fp32 gradient of the hidden states."""
    heads = [module.lm_head for module in part.modules if getattr(module, "lm_head", None) is not None]
    if not heads:
        return 0
    chunks = getattr(config.loss, "num_chunks", 1)
    tokens = tokens_per_microbatch(config)
    gathered = 4 * heads[0].in_features if chunks > 1 else 0
    return int(tokens * (_rows(heads[0]) * LOGIT_BYTES / chunks + gathered))


# Totals ---------------------------------------------------------------------------------------------------------------


def costs(model: Any) -> Costs:
    """Return the cost per token of an unsharded model, which may be on the meta device."""
    layers = list(model.layers.values())
    total = Costs(
        layers=len(layers),
        hidden=model.lm_head.in_features,
        matrices=0.0,
        vocabulary=model.lm_head.out_features,
        attention=0.0,
        between=HIDDEN_ACCESSES * len(layers) * model.lm_head.in_features,
        parameters=sum(parameter.numel() for parameter in model.parameters()),
    )
    for layer in layers:
        into_residual = {getattr(module, name, None) for module in layer.modules() for name in ("wo", "w2")}
        for module in layer.modules():
            if isinstance(module, nn.Linear):
                outputs = 0 if module in into_residual else module.out_features
                matrices = total.matrices + math.prod(module.weight.shape)
                total = replace(total, matrices=matrices, between=total.between + OUTPUT_ACCESSES * outputs)
            elif isinstance(module, MoE):
                total = _with_experts(total, module)
            elif hasattr(module, "inner_attention"):
                values = module.wo.in_features
                queries = module.n_heads * module.qk_head_dim if hasattr(module, "kv_lora_rank") else values
                total = replace(total, attention=total.attention + queries + values)
    return total


def _with_experts(total: Costs, moe: Any) -> Costs:
    experts, top_k = moe.routed_experts.inner_experts, moe.router.top_k
    held = sum(weight.numel() for weight in experts.parameters() if weight.ndim == 3)
    inner = held / (3 * total.hidden * experts.num_experts)
    return replace(
        total,
        matrices=total.matrices + held * top_k / experts.num_experts,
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
            experts = module.routed_experts.inner_experts
            numel = sum(parameter.numel() for parameter in experts.parameters())
            active -= numel - numel * module.router.top_k // experts.num_experts
    return total, active


def optimizer_bytes(config: MonarchTrainer.Config, parameters: list[tuple[str, torch.Tensor]]) -> int:
    """Return the bytes of a rank's optimizer state. A parameter belongs to the first group whose pattern matches."""
    optimizer = config.optimizer
    bf16 = optimizer.implementation == "fused_opt_states_bf16"
    groups = [(re.compile(group.pattern), group) for group in optimizer.param_groups]
    total = 0
    for name, parameter in parameters:
        group = next((group for pattern, group in groups if pattern.search(name)), None)
        if group is None or not parameter.requires_grad:
            continue
        adam = group.optimizer_name in ("Adam", "AdamW")
        size = 2 if bf16 and adam else parameter.element_size()
        states = OPTIMIZER_STATES.get(group.optimizer_name, 2) + bool(adam and group.optimizer_kwargs.get("amsgrad"))
        total += local(parameter).numel() * states * size
    return total
