"""Verifies that a user's trainer does what a replica relies on, and tells the controller if it does not."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import queue
from collections.abc import Mapping
from typing import Any, NoReturn

import numpy
import torch
import xxhash

from monarch_titan.control.events import CodeWarning
from monarch_titan.control.reports import BatchRead, CodeRefused
from monarch_titan.errors import ConfigError
from monarch_titan.runtime.timeouts import REFUSAL_SECONDS
from monarch_titan.snapshots.snapshot import as_bytes, is_plain
from monarch_titan.training.context import ReplicaContext

logger = logging.getLogger(__name__)

SAMPLED_ELEMENTS = 4096
"""Approximate number of elements that a batch's fingerprint samples from each large tensor."""

SYNCHRONOUS = 'with fault_tolerance.semi_sync_method = "none"'

# Each text follows the name of a user's method. These end the run:
NOT_BUILT = "must call super().__init__(config), which gives a replica its data and its checkpointer"
OTHER_CHECKPOINTER = "must keep the checkpointer that TorchTitan builds: give the configuration your subclass's Config"
NO_TRAIN_STEP = "must take each step with self.train_step(), after which replicas average: move the step's code there"
ONE_LOOP = "must run its loop once, because the run ends with it: begin each further phase in train_step"
ONE_UPDATE = f'must compute the gradients once and step the trainer\'s optimizers, {SYNCHRONOUS}: use "diloco"'

# These are warnings:
NO_UPDATE = (
    "has not stepped the trainer's optimizers, which still counts as a step; another optimizer survives a failure only "
    "in checkpointer.states"
)
LATE_AVERAGE = f"has its own passes, so {SYNCHRONOUS} the gradients are averaged after any clipping"
EARLY_DRAW = f"gets a batch that was drawn before it, so {SYNCHRONOUS} a failure may repeat one batch: draw it there"
NO_DRAW = "draws no batch from self.dataloader, so replicas may read the same data, and repeat it after a failure"
NO_LOSS = "logs no loss through TorchTitan's metrics processor and its logger, so the run shows no steps"
OWN_COUNT = (
    "keeps its own count of steps, which misses recoveries and the end at training.steps: loop while "
    "self.should_continue_training()"
)
LATE_COUNT = (
    "must add 1 to self.step before train_step, as TorchTitan does: that sees a higher step than under torchrun"
)
EARLY_RETURN = "has returned before training.steps, which ends all replicas at their next outer step"
REPLACED = (
    "was replaced during training, so its position is lost in a failure: change the data inside the first dataloader"
)
WRAPPED = (
    "is not the one that TorchTitan has built, and the data is finite, so a peer would read an absent replica's shard "
    "without your wrapper: change the data inside the dataloader"
)
BEYOND_END = "continues beyond training.steps, where each step is treated as the last and is slow: raise training.steps"
OUTSIDE_UPDATE = "steps an optimizer outside self.train_step(), where no replica averages or counts that update"
LATE_WEIGHTS = "loads its initial weights after it has begun, so the callbacks' on_begin has seen others: load first"
NO_LOAD = "reads self.dataloader before it loads, so a restart trains the first batch again: load the checkpoint first"
MISSED_STEPS = (
    "has missed step numbers in a replica that had no data or had to follow its peers: test self.step with >=, not =="
)
NO_POSITION = "is empty, so the data begins anew after each failure: return the position"


class CodeChecks:
    """The checks of one rank. Without a context, as under torchrun, there are none.

    Args:
        methods: name -> ``Class.name`` for the user's methods of the trainer.
    """

    def __init__(self, context: ReplicaContext | None, methods: Mapping[str, str]) -> None:
        self._context = context
        self._methods = methods
        self._warned: set[str] = set()

    def warn(self, method: str, text: str) -> None:
        """Warn once about a method."""
        line = self._line(method, text)
        if self._context is not None and line not in self._warned:
            self._warned.add(line)
            logger.warning(line)
            self._context.report(CodeWarning(reason=line))

    def refuse(self, method: str, text: str) -> NoReturn:
        """End the run without a restart. Raises ConfigError."""
        line = self._line(method, text)
        if (context := self._context) is not None:
            context.report(CodeRefused(**context.ids(), reason=line))
            with context.progress.waiting(), contextlib.suppress(queue.Empty):  # a failure would cause a restart
                context.commands.get(timeout=REFUSAL_SECONDS)
        raise ConfigError(line)

    def _line(self, method: str, text: str) -> str:
        return f"{self._methods.get(method, method)} {text}"

    def report_batch(self, batch: Any, shard: int, number: int, loader: str, *, is_users: bool) -> None:
        """Let the controller compare a batch with those of the peers, and of this replica's earlier attempts."""
        context = self._context
        if context is not None and context.rank == 0 and (pieces := _contents(batch)):
            fingerprint = xxhash.xxh3_64_intdigest(b"".join(pieces))
            context.report(
                BatchRead(
                    **context.ids(),
                    shard=shard,
                    number=number,
                    fingerprint=fingerprint,
                    loader=loader,
                    is_users=is_users,
                )
            )


def _contents(value: Any, depth: int = 6) -> list[bytes]:
    """Return a sample of each array and each text in a batch."""
    if isinstance(value, torch.Tensor):
        if not (is_plain(value) and value.numel()):
            return []
        sample = value.detach().reshape(-1)[:: _stride(value.numel())]
        return [as_bytes(sample.contiguous().cpu()).numpy().tobytes()]
    if isinstance(value, numpy.ndarray) and not value.dtype.hasobject:
        return [value.flat[:: _stride(value.size)].tobytes()]
    if isinstance(value, str | int):
        return [ascii(value).encode()]
    if isinstance(value, Mapping):
        items = value.values()
    elif dataclasses.is_dataclass(value):
        items = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    else:
        items = value if isinstance(value, list | tuple) else getattr(value, "__dict__", {}).values()
    return [piece for item in items for piece in _contents(item, depth - 1)] if depth else []


def _stride(size: int) -> int:
    """Return an odd sampling stride. An even stride could sample only the first token of each sequence."""
    return size // SAMPLED_ELEMENTS | 1
