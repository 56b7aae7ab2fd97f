"""Checks of TorchTitan 0.3's options other than parallelism, before any process starts."""

from __future__ import annotations

import inspect
from collections.abc import Iterable

import torch

from monarch_titan.errors import ConfigError, did_you_mean
from monarch_titan.options.given import at_least, require
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.rules.common_rules import (
    check_buildable,
    check_checkpointer,
    check_dispatch,
    check_intervals,
    check_max_norm,
    check_optimizer_arguments,
    check_pattern,
    check_vocabulary,
    schedule_notes,
    tokenizer_notes,
)
from monarch_titan.titan.user_code.inspection import builds_stock, has_own_overrides
from monarch_titan.titan.v3.quantization import enabled_converters, unmatched_filter_notes
from monarch_titan.titan.v3.titan_options import titan_options

OPTIMIZERS = ("Adam", "AdamW", "DistMuon")
"""The optimizer names that TorchTitan 0.3 accepts."""


def check_training(config: TrainerConfig) -> None:
    """Raise ConfigError for an option of training, schedule, checkpoints or optimizer that is out of range."""
    at_least(1, config.training, "training", "steps", "seq_len", "local_batch_size", "gc_freq")
    check_max_norm(config, "training")
    check_intervals(titan_options(config))
    real = config.comm.mode in ("default", "torchcomms")
    require(real, "comm.mode", "be a real backend that can connect replicas", config.comm.mode)
    check_checkpointer(titan_options(config), config.checkpoint, seed=config.checkpoint.create_seed_checkpoint)
    if builds_stock(config.optimizer) and not has_own_overrides(config):
        _check_optimizer(config)
    fused = [str(entry) for entry in config.override.imports if "torchtitan.overrides.fused_swiglu" in str(entry)]
    rule = "not have fused_swiglu with Muon, which would take its weight as many matrices of two rows"
    require(not fused or config.torchtitan.optimizer != "muon", "override.imports", rule, fused)


def _check_optimizer(config: TrainerConfig) -> None:
    """Check the arguments of each parameter group by passing them to its optimizer."""
    for index, group in enumerate(config.optimizer.param_groups):
        path = f"optimizer.param_groups.{index}"
        name = group.optimizer_name
        arguments = group.optimizer_kwargs
        require(name in OPTIMIZERS, f"{path}.optimizer_name", f"be one of {', '.join(OPTIMIZERS)}", name)
        check_pattern(f"{path}.pattern", group.pattern)
        require("lr" in arguments, f"{path}.optimizer_kwargs", "hold lr", arguments)
        optimizer = getattr(torch.optim, name, None)
        if optimizer is None:
            continue  # an optimizer of TorchTitan's, whose arguments can only be checked with a sharded model
        known = inspect.signature(optimizer).parameters
        for option in arguments:
            if option not in known or option == "params":
                hint = did_you_mean(option, sorted(known), cutoff=0.5)
                key = f"{path}.optimizer_kwargs.{option}"
                raise ConfigError(f"unknown option {key}; {hint}", option=key)
        check_optimizer_arguments(f"{path}.optimizer_kwargs", name, arguments)


def check_converters_here(config: TrainerConfig) -> None:
    """Raise ConfigError if this host cannot run the converters. TorchTitan checks this only in the trainers."""
    check_buildable(lambda: enabled_converters(config))


def check_float8_comm(config: TrainerConfig, paths: Iterable[str]) -> None:
    """Raise ConfigError if TorchTitan's options or the model rule out one of these options of ``[float8_comm]``."""
    from torchtitan.models.common import token_dispatcher

    for path in paths:
        if path in ("all_gather", "reduce_scatter"):
            symmetric = config.parallelism.enable_fsdp_symm_mem
            rule = f"be false with float8_comm.{path}, which uses its own buffers"
            require(not symmetric, "parallelism.enable_fsdp_symm_mem", rule, symmetric)
        elif path == "expert_dispatch":
            check_dispatch(titan_options(config), token_dispatcher)


def check_tokenizer(config: TrainerConfig) -> None:
    """Raise ConfigError if the tokenizer is missing or has more tokens than the model's vocabulary."""
    check_vocabulary(titan_options(config))


def notes(config: TrainerConfig) -> list[str]:
    """Return a line for each option of TorchTitan's that is valid and may not have the expected effect."""
    view = titan_options(config)
    return [
        *unmatched_filter_notes(config),
        *schedule_notes(view),
        *tokenizer_notes(titan_options(config)),
    ]
