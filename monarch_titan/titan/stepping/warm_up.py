"""A forward and backward pass that leaves no trace, so that a trainer's kernels are compiled before it is needed."""

from __future__ import annotations

import contextlib
import copy
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch

from monarch_titan.runtime.assignments import replaced
from monarch_titan.titan.model.model_parts import local


class _PassEnded(Exception):
    """Ends a step before its optimizer."""


def _end_pass() -> None:
    raise _PassEnded


def run_pass(adapter: Any, train_step: Callable[[Iterator[Any]], object], batch: Any) -> None:
    """Run TorchTitan's step on a batch until its gradients are complete, and undo its effects.

    The caller restores the random state.
    """
    trainer = adapter.trainer
    buffers = [local(buffer) for model in trainer.model_parts for buffer in model.buffers()]
    values = [buffer.clone() for buffer in buffers]
    tokens = trainer.ntokens_seen
    metrics = copy.copy(trainer.metrics_processor)
    with (
        replaced(adapter, _on_complete_gradients=_end_pass),
        replaced(trainer, metrics_processor=metrics, gradient_accumulation_steps=1),
        contextlib.suppress(_PassEnded),
    ):
        train_step(itertools.repeat(batch))
    trainer.optimizers.zero_grad(set_to_none=True)
    trainer.ntokens_seen = tokens
    with torch.no_grad():
        for buffer, value in zip(buffers, values, strict=True):
            buffer.copy_(value)
