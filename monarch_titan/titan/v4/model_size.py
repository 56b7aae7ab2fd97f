"""Count the memory that depends on options of TorchTitan 0.4; ``titan/model/model_size.py`` counts the model."""

from __future__ import annotations

import functools
import re

import torch

from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.matrices import is_matrix
from monarch_titan.titan.model.model_parts import RankModel, local
from monarch_titan.titan.model.model_size import OPTIMIZER_STATES, loss_bytes, peak_elements
from monarch_titan.titan.v4 import compat, models
from monarch_titan.titan.v4.remat import all_elements, saved_elements
from monarch_titan.titan.v4.titan_options import titan_options


def activation_bytes(config: TrainerConfig, rank_model: RankModel) -> tuple[int, int]:
    """Return a rank's peak activation bytes under ``activation_remat``: the saved ones, and one recomputed block."""
    policy = config.activation_remat
    parallelism = config.parallelism
    sharded = parallelism.enable_sequence_parallel
    kept = None if policy is None else functools.partial(saved_elements, policy=policy, sequence_parallel=sharded)
    fused = "fused_binary_activation" in models.regions_of(config.model)
    everything = functools.partial(all_elements, sequence_parallel=sharded, fused=fused)
    saved, recomputed = peak_elements(rank_model, everything, kept, parallelism.num_pp_microbatches)
    size = _tokens(config) * titan_options(config).param_bytes
    return int(saved * size), int(recomputed * size)


def saving_bytes(rank_model: RankModel) -> int:
    """Return the bytes that a checkpoint gathers on each GPU: none, unlike on TorchTitan 0.3."""
    return 0


def logit_bytes(config: TrainerConfig, rank_model: RankModel) -> int:
    """Return the bytes that the loss of a micro-batch needs."""
    return loss_bytes(rank_model, config.loss, _tokens(config))


def _tokens(config: TrainerConfig) -> int:
    return config.training.num_tokens_per_microbatch_per_dp_rank // config.parallelism.context_parallel_degree


def optimizer_bytes(config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> int:
    """Return the total of ``optimizer_sizes``."""
    return sum(optimizer_sizes(config, parameters))


def optimizer_sizes(config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> list[int]:
    """Return the bytes of each tensor of the optimizer state and moving averages. The first match counts."""
    ema = config.optim.ema
    sizes = []
    averages = 0 if ema is None or ema.offload_to_cpu else len(ema.decays) + len(ema.half_life_fractions)
    for name, parameter in parameters:
        optimizer = next((each for each in config.optim.optimizer.optimizers if re.search(each.pattern, name)), None)
        if optimizer is not None and parameter.requires_grad:
            states = OPTIMIZER_STATES.get(compat.owner(type(optimizer)).__name__, 2)
            size = 2 if getattr(optimizer, "moment_dtype", "") == "bfloat16" else parameter.element_size()
            if config.torchtitan.optimizer == "muon" and is_matrix(name, parameter):
                states = OPTIMIZER_STATES["DistMuon"]
                size = parameter.element_size()
            sizes += [local(parameter).numel() * size] * states + [local(parameter).nbytes] * averages
    return sizes
