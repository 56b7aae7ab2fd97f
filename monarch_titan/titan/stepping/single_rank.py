"""Train a single CPU rank without FSDP, which would only copy parameters and gradients and double the step time.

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
from collections.abc import Iterator
from typing import Any

from monarch_titan import upstream
from monarch_titan.stock import is_stock_module, package_of
from monarch_titan.titan import compat, installed
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.user_code.patches import find_patches, modules_in

logger = logging.getLogger(__name__)

MODELS = tuple(f"torchtitan.models.{name}." for name in ("llama3", "qwen3", "deepseek_v3", "gpt_oss"))
"""The models that tests compare with and without FSDP."""

UNTESTED = ("torchao", "torchtitan_recipes")
"""Libraries whose code those tests do not cover."""

SEE_THE_MODEL = ("torchtitan", "torch.nn", "torch.optim", "torch.distributed.fsdp")
"""The packages in which a user's patch may expect FSDP."""

may_be_patched = True
"""False in a rank whose controller has run the same code and found no patch. That spares each restart the search."""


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
    options = installed.titan_options(config)
    groups = trainer.recorded_options["optimizer"]["param_groups"]
    overrides = [entry if isinstance(entry, str) else entry[0] for entry in config.override.imports]
    modules = {*_modules(trainer.trainer), *_modules(config), *overrides}
    foreign = sorted(name for name in modules if not is_stock_module(name) or package_of(name) in UNTESTED)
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
    return next((reason for reason, holds in reasons.items() if holds), None) or _patch()


def _patch() -> str | None:
    """Name a user's patch, except in the modules that only handle data."""
    if not may_be_patched:
        return None
    patches = find_patches(name for name in modules_in(*SEE_THE_MODEL) if "data" not in name)
    return f"the patch of {min(patches)}" if patches else None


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
