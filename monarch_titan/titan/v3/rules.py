"""Checks of TorchTitan 0.3's options other than parallelism, before any process starts."""

from __future__ import annotations

import inspect
import json
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.control.checkpoints import MODELS
from monarch_titan.errors import ConfigError, did_you_mean
from monarch_titan.options.given import at_least, positive, require
from monarch_titan.titan.v3.base_config import BYTE_TOKENIZER
from monarch_titan.titan.v3.quantization import enabled_converters, unmatched_filter_notes

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


OPTIMIZERS = ("Adam", "AdamW", "DistMuon")
"""The optimizer names that TorchTitan 0.3 accepts."""


FLOAT8_BLOCK = 128
"""Elements per FP8 scale."""


def check_training(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError for an option of training, schedule, checkpoints or optimizer that is out of range."""
    at_least(1, config.training, "training", "steps", "seq_len", "local_batch_size", "gc_freq")
    positive(config.training, "training", "max_norm")
    at_least(1, config.metrics, "metrics", "log_freq")
    schedule, path = config.lr_scheduler, "lr_scheduler"
    at_least(0, schedule, path, "warmup_steps")
    rule = f"be at least training.steps ({config.training.steps}), or the learning rate falls below zero"
    enough = schedule.total_steps is None or schedule.total_steps >= config.training.steps
    require(enough, f"{path}.total_steps", rule, schedule.total_steps)
    for name in ("decay_ratio", "min_lr_factor"):
        value = getattr(schedule, name)
        require(value is None or 0 <= value <= 1, f"{path}.{name}", "be between 0 and 1", value)
    positive(config.comm, "comm", "init_timeout_seconds", "train_timeout_seconds")
    real = config.comm.mode in ("default", "torchcomms")
    require(real, "comm.mode", "be a real backend that can connect replicas", config.comm.mode)
    seed = config.checkpoint.create_seed_checkpoint
    rule = "be false: a seed checkpoint is made by python -m torchtitan.train in one process"
    require(not seed, "checkpoint.create_seed_checkpoint", rule, seed)
    kind = type(config.checkpoint).__qualname__
    supported = not config.checkpoint.enable or kind == "CheckpointManager.Config"
    require(supported, "checkpoint", "be TorchTitan's CheckpointManager, which replicas can be resumed from", kind)
    folder = config.checkpoint.folder
    below = not (os.path.isabs(folder) or "://" in folder or ".." in Path(folder).parts)
    require(below, "checkpoint.folder", "be a path below the folder of each replica", folder)
    distinct = os.path.normpath(folder) != MODELS
    require(distinct, "checkpoint.folder", "differ from the folder of the final model", folder)
    _check_optimizer(config)


def _check_optimizer(config: MonarchTrainer.Config) -> None:
    """Check the arguments of each parameter group by passing them to its optimizer."""
    for index, group in enumerate(config.optimizer.param_groups):
        path = f"optimizer.param_groups.{index}"
        name, arguments = group.optimizer_name, group.optimizer_kwargs
        require(name in OPTIMIZERS, f"{path}.optimizer_name", f"be one of {', '.join(OPTIMIZERS)}", name)
        try:
            re.compile(group.pattern)
        except re.error as error:
            raise ConfigError(
                f"{path}.pattern must be a regular expression ({error}), got {group.pattern!r}."
            ) from error
        require("lr" in arguments, f"{path}.optimizer_kwargs", "hold lr", arguments)
        optimizer = getattr(torch.optim, name, None)
        if optimizer is None:
            continue  # an optimizer of TorchTitan's, whose arguments can only be checked with a sharded model
        known = inspect.signature(optimizer).parameters
        for option in arguments:
            if option not in known or option == "params":
                hint = did_you_mean(option, sorted(known), cutoff=0.5)
                raise ConfigError(f"unknown option {path}.optimizer_kwargs.{option}; {hint}")
        for option, value in arguments.items():
            try:
                optimizer([torch.zeros(1, requires_grad=True)], **{option: value})
            except (TypeError, ValueError, RuntimeError) as error:
                option_path = f"{path}.optimizer_kwargs.{option}"
                raise ConfigError(f"{option_path} must be valid for {name} ({error}), got {value!r}.") from error


def check_converters_here(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError if this host cannot run the converters. TorchTitan checks this only in the trainers."""
    try:
        for converter in enabled_converters(config):
            converter.build()
    except (ImportError, ValueError, NotImplementedError) as error:
        raise ConfigError(f"torchtitan.converters: this host cannot convert the model: {error}") from error


def check_float8_comm(config: MonarchTrainer.Config, paths: Iterable[str]) -> None:
    """Raise ConfigError if TorchTitan's options or the model rule out one of these options of ``[float8_comm]``."""
    for path in paths:
        if path in ("all_gather", "reduce_scatter"):
            _check_fsdp(config, path)
        elif path == "expert_dispatch":
            _check_dispatch(config)


def _check_fsdp(config: MonarchTrainer.Config, path: str) -> None:
    symmetric = config.parallelism.enable_fsdp_symm_mem
    rule = f"be false with float8_comm.{path}, which uses its own buffers"
    require(not symmetric, "parallelism.enable_fsdp_symm_mem", rule, symmetric)


def _check_dispatch(config: MonarchTrainer.Config) -> None:
    from torchtitan.models.common.token_dispatcher import (
        AllToAllTokenDispatcher,
        LocalTokenDispatcher,
        TorchAOTokenDispatcher,
    )

    spec, path = config.model_spec, "float8_comm.expert_dispatch"
    dispatchers = [part for _, part, *_ in spec.model.traverse(LocalTokenDispatcher.Config)]
    require(bool(dispatchers), path, f"be false for {spec.name} {spec.flavor}, which has no experts", True)
    for dispatcher in dispatchers:
        supported = type(dispatcher) in (AllToAllTokenDispatcher.Config, TorchAOTokenDispatcher.Config)
        name = type(dispatcher).__qualname__.removesuffix(".Config")
        require(supported, path, f'be false with {name}: it needs torchtitan.moe_comm_backend "standard"', True)
    columns = getattr(spec.model, "dim", FLOAT8_BLOCK)
    rule = f"be false for {spec.name} {spec.flavor}, whose width {columns} is not a multiple of {FLOAT8_BLOCK}"
    require(columns % FLOAT8_BLOCK == 0, path, rule, True)
    checked = config.debug.spmd_typechecking
    require(not checked, "debug.spmd_typechecking", f"be false with {path}, which has no SPMD types", checked)


def check_tokenizer(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError if the tokenizer is missing or has more tokens than the model's vocabulary."""
    if (tokenizer := _tokenizer(config)) is None:
        return
    ids, vocab_size = max(tokenizer.get_vocab().values()) + 1, getattr(config.model_spec.model, "vocab_size", None)
    rule = f"hold a tokenizer with at most the {vocab_size} tokens of the model's vocabulary"
    if vocab_size is not None and ids > vocab_size:
        raise ConfigError(f"hf_assets_path must {rule}, got {config.hf_assets_path!r} with {ids}.")


def _tokenizer(config: MonarchTrainer.Config) -> Any:
    """Build the Hugging Face tokenizer. Returns None for other kinds, such as the byte tokenizer."""
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    if not isinstance(config.tokenizer, HuggingFaceTokenizer.Config):
        return None
    path = config.hf_assets_path
    rule = f'be a folder that exists, for the tokenizer, or "{BYTE_TOKENIZER}", which needs none'
    require(os.path.exists(path), "hf_assets_path", rule, path)
    try:
        return config.tokenizer.build(tokenizer_path=path)
    except Exception as error:
        reason = str(error).strip().splitlines()[0]
        raise ConfigError(f"hf_assets_path must hold a tokenizer, got {path!r}: {reason}") from error


def notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a line for each option of TorchTitan's that is valid and may not have the expected effect."""
    return [*unmatched_filter_notes(config), *schedule_notes(config), *missing_eos_notes(config)]


def schedule_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if the warm-up takes the whole run or shortens the decay."""
    schedule, steps = config.lr_scheduler, config.training.steps
    total, warmup = schedule.total_steps or steps, schedule.warmup_steps
    if warmup >= steps:
        return [
            f"lr_scheduler.warmup_steps = {warmup}: the learning rate only rises in this run of {steps} steps "
            "(training.steps)"
        ]
    ratio = schedule.decay_ratio
    if ratio is None or not 0 <= ratio <= 1 or warmup + (decay_steps := round(total * ratio)) <= total:
        return []
    return [
        f"lr_scheduler.decay_ratio = {ratio}: the learning rate falls in {total - warmup} steps, not in "
        f"{decay_steps}, because {warmup} of {total} steps are for lr_scheduler.warmup_steps"
    ]


def missing_eos_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if documents have no EOS token, without which the model never learns to stop."""
    from monarch_titan.titan.hugging_face import document_delimiters

    settings = Path(config.hf_assets_path or "") / "tokenizer_config.json"
    try:
        if settings.is_file() and json.loads(settings.read_text(encoding="utf-8")).get("eos_token"):
            return []
        tokenizer = _tokenizer(config)
    except ValueError:  # includes ConfigError, which check_tokenizer reports
        return []
    if tokenizer is None or document_delimiters(tokenizer)[1] is not None:
        return []
    return [
        f"hf_assets_path: no token ends a document, so the model never learns to stop: give {settings} an eos_token"
    ]
