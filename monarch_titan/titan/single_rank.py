"""Train a replica of one CPU rank without FSDP, which would only copy parameters and gradients and so double a step.

Parameters are then plain tensors instead of DTensors. Losses and checkpoints are the same, bit for bit. FSDP stays
wherever it has an effect, and wherever code that may expect it gets to see the model.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import logging
import os
import sys
from collections.abc import Iterator
from typing import Any

from monarch_titan import upstream
from monarch_titan.titan import compat, installed
from monarch_titan.titan.contract import TrainerConfig

logger = logging.getLogger(__name__)

MODELS = tuple(f"torchtitan.models.{name}." for name in ("llama3", "qwen3", "deepseek_v3", "gpt_oss"))
"""The models that tests compare with and without FSDP."""

PACKAGES = {*sys.stdlib_module_names, "typing_extensions", "spmd_types", "torch", "torchtitan", "monarch_titan"}
"""Code from any other package is a user's."""


def fsdp_if_needed(trainer: Any, config: TrainerConfig) -> contextlib.AbstractContextManager[None]:
    """Return the context in which to build a trainer. Call it after ``prepare``."""
    if os.environ.get("WORLD_SIZE") != "1" or upstream.accelerator() is not None:
        return contextlib.nullcontext()
    if reason := _need_for_fsdp(trainer, config):
        logger.info("This single rank uses FSDP, which makes steps slower, because of %s", reason)
        return contextlib.nullcontext()
    logger.info("This single rank trains without FSDP, although TorchTitan logs that it is applied")
    return compat.without_fsdp()


def _need_for_fsdp(trainer: Any, config: TrainerConfig) -> str | None:
    """Return the first reason to keep FSDP on one CPU rank, if there is one."""
    options, groups = installed.titan_options(config), trainer.recorded_options["optimizer"]["param_groups"]
    overrides = [entry if isinstance(entry, str) else entry[0] for entry in config.override.imports]
    modules = {*_modules(trainer), *_modules(config), *overrides}
    foreign = sorted(name for name in modules if name.partition(".")[0] not in PACKAGES)
    reasons = {
        "its model": not type(options.model).__module__.startswith(MODELS),
        "training.dtype": config.training.dtype != "float32",  # FSDP casts to float32 for the computation
        "training.mixed_precision_reduce": config.training.mixed_precision_reduce != "float32",
        "gradient accumulation": options.step_batch > options.local_batch,  # FSDP adds gradients in another order
        "parallelism.fsdp_defer_gradient_reduction": options.defers_reduction,
        "parallelism.spmd_backend": getattr(config.parallelism, "spmd_backend", "") == "full_dtensor",
        "quantized layers": options.quantized,
        "its optimizer": any(group["optimizer_name"] not in ("Adam", "AdamW") for group in groups),
        "torchtitan.optimizer": config.torchtitan.optimizer == "muon",  # it takes only DTensors
        "monarch.callbacks": config.monarch.callbacks,
        f"code from {', '.join(foreign)}": foreign,
    }
    return next((reason for reason, holds in reasons.items() if holds), None)


def _modules(value: Any) -> Iterator[str]:
    """Yield the modules of all classes and functions in a configuration, except those that only handle data."""
    if isinstance(value, functools.partial):
        yield from _modules(value.func)
    elif isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _modules(item)
    elif inspect.isroutine(value) or inspect.isclass(value):
        yield value.__module__ or "builtins"
    else:
        yield from (base.__module__ for base in type(value).__mro__)
        for field in dataclasses.fields(value) if dataclasses.is_dataclass(value) else ():
            if field.name not in ("dataloader", "tokenizer", "monarch"):
                yield from _modules(getattr(value, field.name))
