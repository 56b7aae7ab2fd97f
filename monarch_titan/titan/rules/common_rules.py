"""Checks and notes that hold for every version of TorchTitan, other than those of parallelism."""

from __future__ import annotations

import os
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from operator import methodcaller
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from monarch_titan.checkpoints.bucket.objects import check_url
from monarch_titan.checkpoints.folder.step_files import MODELS
from monarch_titan.errors import ConfigError, message_of, reason_of
from monarch_titan.installation.stock import is_stock
from monarch_titan.options.given import at_least, lookup, positive, require
from monarch_titan.titan.compat import owner
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER
from monarch_titan.titan.contract import TitanOptions, TrainerConfig, blocks_of
from monarch_titan.titan.hf.transformers_config import class_name
from monarch_titan.titan.user_code.inspection import builds_stock, inspecting

FLOAT8_BLOCK = 128
"""Elements per FP8 scale."""

TEST_DATA = "tests/assets/c4_test"
"""The default folder of the dataset ``c4_test``, relative to the working folder."""


def check_intervals(options: TitanOptions) -> None:
    """Check the logging interval, the learning-rate schedule and the timeouts."""
    config = options.config
    at_least(1, config.metrics, "metrics", "log_freq")
    positive(config.comm, "comm", "init_timeout_seconds", "train_timeout_seconds")
    if not builds_stock(options.schedule):
        return
    schedule = options.schedule
    path = "lr_scheduler"
    at_least(0, schedule, path, "warmup_steps")
    for name in ("decay_ratio", "min_lr_factor"):
        value = getattr(schedule, name)
        require(value is None or 0 <= value <= 1, f"{path}.{name}", "be between 0 and 1", value)


def check_checkpointer(options: TitanOptions, checkpointer: Any, *, seed: bool) -> None:
    """Check the class and the folder of a checkpointer's configuration. ``seed`` is ``create_seed_checkpoint``."""
    from torchtitan.components.checkpointer import CheckpointManager

    rule = "be false: a seed checkpoint is made by python -m torchtitan.train in one process"
    require(not seed, "checkpoint.create_seed_checkpoint", rule, seed)
    kind = type(checkpointer).__qualname__
    supported = not options.checkpoints or isinstance(checkpointer, CheckpointManager.Config)
    require(
        supported,
        "checkpoint",
        "be TorchTitan's CheckpointManager or a subclass, which replicas can be resumed from",
        kind,
    )
    if "://" in options.checkpoint_location:
        check_url("checkpoint.folder", options.checkpoint_location)
    folder = options.checkpoint_folder
    below = not (os.path.isabs(folder) or ".." in Path(folder).parts)
    require(below, "checkpoint.folder", "be a path below the folder of each replica", folder)
    distinct = os.path.normpath(folder) != MODELS
    require(distinct, "checkpoint.folder", "differ from the folder of the final model", folder)


def check_max_norm(config: TrainerConfig, section: str) -> None:
    """Refuse a ``max_norm`` that is not positive: with 0, TorchTitan clips all gradients to 0.

    The check is skipped if a user's trainer has its own ``train_step``, which may read 0 as "no clipping".
    """
    trainers = [base for base in owner(type(config)).__mro__ if "train_step" in vars(base)]
    if all(map(is_stock, trainers)):
        positive(getattr(config, section), section, "max_norm")


def check_pattern(option: str, pattern: str) -> None:
    try:
        re.compile(pattern)
    except re.error as error:
        raise ConfigError.must(option, f"be a regular expression ({error})", repr(pattern)) from error


def check_optimizer_arguments(path: str, name: str, arguments: Mapping[str, Any]) -> None:
    """Check each argument by passing it to torch's optimizer of this name."""
    for option, value in arguments.items():
        try:
            getattr(torch.optim, name)([torch.zeros(1, requires_grad=True)], **{option: value})
        except (TypeError, ValueError, RuntimeError) as error:
            raise ConfigError.must(
                f"{path}.{option}", f"be valid for {name} ({message_of(error)})", repr(value)
            ) from error


def check_buildable(
    converters: Callable[[], Iterable[Any]], build: Callable[[Any], object] = methodcaller("build")
) -> None:
    """Check that this host can build the converters."""
    try:
        for converter in converters():
            build(converter)
    except (ImportError, ValueError, NotImplementedError) as error:
        raise ConfigError.about(
            "torchtitan.converters", f"this host cannot convert the model: {message_of(error)}"
        ) from error


def check_dispatch(options: TitanOptions, kinds: ModuleType) -> None:
    """Check ``float8_comm.expert_dispatch``. ``kinds`` is TorchTitan's module of token dispatchers."""
    config = options.config
    path = "float8_comm.expert_dispatch"
    dispatchers = [module for _, module, *_ in options.model.traverse(kinds.LocalTokenDispatcher.Config)]
    require(bool(dispatchers), path, f"be false for {options.model_name}, which has no experts", True)
    for dispatcher in dispatchers:
        supported = type(dispatcher) in (kinds.AllToAllTokenDispatcher.Config, kinds.TorchAOTokenDispatcher.Config)
        name = type(dispatcher).__qualname__.removesuffix(".Config")
        require(supported, path, f'be false with {name}: it needs torchtitan.moe_comm_backend "standard"', True)
    columns = getattr(options.model, "dim", FLOAT8_BLOCK)
    rule = f"be false for {options.model_name}, whose width {columns} is not a multiple of {FLOAT8_BLOCK}"
    require(columns % FLOAT8_BLOCK == 0, path, rule, True)
    checked = config.debug.spmd_typechecking
    require(not checked, "debug.spmd_typechecking", f"be false with {path}, which has no SPMD types", checked)


def check_vocabulary(options: TitanOptions) -> None:
    """Check that the tokenizer exists and fits the model's vocabulary. A project's own classes only get a note."""
    from monarch_titan.titan.text.tokenizer import configured_template

    if not options.config.torchtitan.start.tokenizer_copy:
        configured_template(options.config)
    if _has_known_tokens(options.config):
        _require_fitting_tokenizer(options)
    elif builds_stock(options.config.tokenizer):
        build_tokenizer(options.config)


def _has_known_tokens(config: TrainerConfig) -> bool:
    return builds_stock(config.tokenizer) and builds_stock(config.dataloader)


def _require_fitting_tokenizer(options: TitanOptions) -> None:
    config = options.config
    if (tokenizer := build_tokenizer(config)) is None:
        return
    ids = max(tokenizer.get_vocab().values()) + 1
    vocab_size = getattr(options.model, "vocab_size", None)
    rule = f"hold a tokenizer with at most the {vocab_size} tokens of the model's vocabulary"
    if vocab_size is not None and ids > vocab_size:
        raise ConfigError.must("hf_assets_path", rule, f"{config.hf_assets_path!r} with {ids}")


def check_ids(config: TrainerConfig) -> None:
    """Raise ConfigError if a new run's token ids may differ from those that ``transformers`` gives."""
    from monarch_titan.titan.text.tokenizer import require_known_ids

    if builds_stock(config.tokenizer):
        require_known_ids(build_tokenizer(config))


def _download_command(path: str) -> str:
    """Return the command that downloads a tokenizer. TorchTitan names the folder after the model on the Hub."""
    name = os.path.basename(os.path.normpath(path))
    owners = {"llama-": "meta-llama", "qwen3": "Qwen", "deepseek-": "deepseek-ai", "gpt-oss-": "openai"}
    model = next(
        (f"{owner}/{name}" for start, owner in owners.items() if name.lower().startswith(start)), "OWNER/MODEL"
    )
    return f"hf download {model} tokenizer.json tokenizer_config.json --local-dir {shlex.quote(path)}"


def build_tokenizer(config: TrainerConfig) -> Any:
    """Build the Hugging Face tokenizer. Returns None for other kinds, such as the byte tokenizer."""
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    from monarch_titan.titan.text.tokenizer import tokenizer_config

    if not isinstance(config.tokenizer, HuggingFaceTokenizer.Config):
        return None
    path = config.hf_assets_path
    rule = f'be a folder that exists, for the tokenizer, or "{BYTE_TOKENIZER}", which needs none'
    if builds_stock(config.tokenizer) and not os.path.exists(config.torchtitan.start.tokenizer_copy or path):
        raise ConfigError.must("hf_assets_path", rule, f'"{path}". Download it', cause=_download_command(path))
    try:
        return tokenizer_config(config).build(tokenizer_path=path)
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError.must("hf_assets_path", "hold a tokenizer", repr(path), cause=reason_of(error)) from error


def known_tokenizer(config: TrainerConfig) -> Any:
    """Return the result of ``build_tokenizer``, or the byte tokenizer."""
    from monarch_titan.titan.byte_tokenizer import ByteTokenizer

    return ByteTokenizer() if isinstance(config.tokenizer, ByteTokenizer.Config) else build_tokenizer(config)


def check_test_data(options: TitanOptions) -> None:
    """Raise ConfigError if a dataloader reads TorchTitan's test data, and the working folder does not have it."""
    for data in (options.data, options.validation_data if options.validates else None):
        if data is None or not builds_stock(data.loader):
            continue
        if data.name == "c4_test" and not (data.path or os.path.exists(TEST_DATA)):
            remedy = f'set {data.section}.dataset_path to that folder, or use "local_text"'
            value = f'"c4_test", which is {TEST_DATA} in a clone of TorchTitan: {remedy}'
            raise ConfigError.must(f"{data.section}.dataset", "be data that this host has", value)


def schedule_notes(options: TitanOptions) -> list[str]:
    """Return a note if the warm-up takes the whole run."""
    if not builds_stock(options.schedule) or (warmup := options.schedule.warmup_steps) < options.steps:
        return []
    return [
        f"lr_scheduler.warmup_steps = {warmup}: the learning rate only rises in this run of {options.steps} steps "
        "(training.steps)"
    ]


def uses_varlen(options: TitanOptions) -> bool:
    """Return whether a block of the model has TorchTitan's attention for sequences of variable length."""
    kernels = filter(None, (lookup(layer, "attention.inner_attention") for layer in blocks_of(options.model)))
    return any("Varlen" in class_name(kernel) for kernel in kernels)


def tokenizer_notes(options: TitanOptions) -> list[str]:
    """Return a note about missing BOS or EOS tokens, or about a tokenizer that may not work.

    With a user's tokenizer or dataloader class, a tokenizer that does not fit the model gives a note instead of an
    error, because that class may still work.
    """
    try:
        with inspecting():
            if not _has_known_tokens(options.config):
                _require_fitting_tokenizer(options)
            return _delimiter_notes(options.config)
    except ConfigError as error:
        return [f"the tokenizer may not work: {error}"]


def _delimiter_notes(config: TrainerConfig) -> list[str]:
    """Return a note if documents lack a BOS token that the settings ask for, or have no EOS token."""
    from monarch_titan.titan.byte_tokenizer import ByteTokenizer
    from monarch_titan.titan.hf.hugging_face import document_delimiters, read_json
    from monarch_titan.titan.text.tokenizer import begin_notes

    file = Path(config.hf_assets_path or "") / "tokenizer_config.json"
    if isinstance(config.tokenizer, ByteTokenizer.Config) and file.with_name("tokenizer.json").is_file():
        return ["hf_assets_path: its tokenizer is not used, because config.tokenizer is the byte tokenizer"]
    try:
        settings = read_json(file)
        if settings.get("eos_token") and not settings.get("add_bos_token"):
            return []
        tokenizer = build_tokenizer(config)
    except ValueError:  # includes ConfigError, which check_tokenizer reports
        return []
    if tokenizer is None or settings.get("eos_token") or document_delimiters(tokenizer)[1] is not None:
        return begin_notes(tokenizer)
    return [f"hf_assets_path: no token ends a document, so the model never learns to stop: give {file} an eos_token"]


def separator_notes(config: TrainerConfig, first_ids: Mapping[str, Counter[int]]) -> list[str]:
    """Return a note for each token file that lacks the EOS token, while another special token recurs in it."""
    from monarch_titan.titan.hf.hugging_face import library_of

    try:
        library = library_of(tokenizer := build_tokenizer(config))
    except ConfigError:  # check_tokenizer reports it
        return []
    added = library.get_added_tokens_decoder() if library else {}
    special = [number for number, token in added.items() if token.special]
    notes = []
    for file, counts in first_ids.items() if special else ():
        if counts[other := max(special, key=counts.__getitem__)] > 1 and not counts[tokenizer.eos_id]:
            notes.append(
                f"data: {file}: attention will cross its documents: the first {counts.total():,} ids lack the "
                f"eos_token ({tokenizer.eos_token}), and have {added[other].content} {counts[other]:,} times; if that "
                "separates them, make it the eos_token in the tokenizer_config.json of hf_assets_path"
            )
    return notes
