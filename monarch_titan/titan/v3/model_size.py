"""Count the memory that depends on options of TorchTitan 0.3; ``titan/model/model_size.py`` counts the model.

TorchTitan's selective checkpointing saves the block's input, every second matrix product and the outputs of attention
and all-to-all. Full checkpointing saves only the input. Both recompute one block at a time and then hold all of its
activations. A memory budget interpolates linearly between full checkpointing (0) and none (1).
"""

from __future__ import annotations

import re
from typing import Any

import torch
from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC

from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.matrices import is_matrix
from monarch_titan.titan.model.model_parts import RankModel, local
from monarch_titan.titan.model.model_size import OPTIMIZER_STATES, BlockActivations, block, loss_bytes, peak_elements
from monarch_titan.titan.v3.titan_options import titan_options


def activation_bytes(config: TrainerConfig, rank_model: RankModel) -> tuple[int, int]:
    """Return a rank's peak activation bytes: of its micro-batches in flight, and of one recomputed block."""
    tokens = tokens_per_microbatch(config)
    size = 2 if config.training.mixed_precision_param == "bfloat16" else 4
    sequence_parallel = config.parallelism.enable_sequence_parallel
    microbatches = config.training.local_batch_size // config.parallelism.pipeline_parallel_microbatch_size

    def everything(layer: torch.nn.Module) -> float:
        return block(layer, sequence_parallel=sequence_parallel).everything

    def kept(layer: torch.nn.Module) -> float:
        return _kept(block(layer, sequence_parallel=sequence_parallel), config.activation_checkpoint)

    policy = None if config.activation_checkpoint is None else kept
    saved, recomputed = peak_elements(rank_model, everything, policy, microbatches)
    return int(saved * tokens * size), int(recomputed * tokens * size)


def saving_bytes(rank_model: RankModel) -> int:
    """Return the bytes that a checkpoint gathers on each GPU for a moment: all fused attention weights, whole."""
    named = (pair for module in rank_model.modules for pair in module.named_parameters())
    return sum(each.numel() * each.element_size() for name, each in named if ".wqkv." in name)


def tokens_per_microbatch(config: TrainerConfig) -> int:
    """Return the number of tokens that pass through a rank's blocks at once."""
    options = titan_options(config)
    return options.microbatch * options.seq_len // options.cp


def _kept(counts: BlockActivations, checkpointing: Any) -> float:
    if isinstance(checkpointing, FullAC.Config):
        return counts.input
    if isinstance(checkpointing, SelectiveAC.Config):
        return counts.selected
    assert isinstance(checkpointing, MemoryBudgetAC.Config)
    return counts.input + checkpointing.memory_budget * (counts.everything - counts.input)


def logit_bytes(config: TrainerConfig, rank_model: RankModel) -> int:
    """Return the bytes that the loss of a micro-batch needs."""
    return loss_bytes(rank_model, config.loss, tokens_per_microbatch(config))


def optimizer_bytes(config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> int:
    """Return the total of ``optimizer_sizes``."""
    return sum(optimizer_sizes(config, parameters))


def optimizer_sizes(config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> list[int]:
    """Return the bytes of each tensor of the optimizer state. The first matching group is used."""
    optimizer = config.optimizer
    bf16 = optimizer.implementation == "fused_opt_states_bf16"
    groups = [(re.compile(group.pattern), group) for group in optimizer.param_groups]
    sizes = []
    for name, parameter in parameters:
        group = next((group for pattern, group in groups if pattern.search(name)), None)
        if group is None or not parameter.requires_grad:
            continue
        kind = (
            "DistMuon" if config.torchtitan.optimizer == "muon" and is_matrix(name, parameter) else group.optimizer_name
        )
        adam = kind in ("Adam", "AdamW")
        size = 2 if bf16 and adam else parameter.element_size()
        states = OPTIMIZER_STATES.get(kind, 2)
        if adam and group.optimizer_kwargs.get("amsgrad"):
            states += 1
        sizes += [local(parameter).numel() * size] * states
    return sizes
