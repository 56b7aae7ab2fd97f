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
from monarch_titan.control.trainer_reports import BatchRead, CodeRefused
from monarch_titan.errors import ConfigError
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.runtime.timeouts import REFUSAL_SECONDS
from monarch_titan.snapshots.serialization import as_bytes, is_plain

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
LATE_AVERAGE = (
    f"clips gradients before the all-reduce, {SYNCHRONOUS}: "
    'call the inherited forward pass, backward pass and optimizer step, or use "diloco"'
)
OUTSIDE_UPDATE = f"must step its optimizers in self.train_step(), {SYNCHRONOUS}: no replica averages another update"
LOST_OPTIMIZER = "steps an optimizer whose state a failure would lose: return that from the trainer's state_dict"
LATE_STATE = "adds {} to checkpointer.states, where a restart could not restore it in time: add it in __init__"
NEVER_ASKS = (
    "must loop while self.should_continue_training(), because a failure moves the last step of a run with several "
    "replicas: put that call into the condition of your loop"
)
LATE_COUNT = "must add 1 to self.step before train_step, as TorchTitan does: move that line up"
REPLACED = "was replaced during training, so a failure would lose its position: change the data inside the first one"
WRAPPED = (
    "is not the one that TorchTitan has built, and the data is finite, so a peer would read an absent replica's shard "
    "without your wrapper: change the data inside the dataloader"
)
LATE_WEIGHTS = "loads its initial weights after it has begun, so the callbacks' on_begin has seen others: load first"
NO_POSITION = (
    "does not change from batch to batch, so the data would begin anew after each failure: return the position"
)
OTHER_POSITION = (
    "does not return to the batch after the last one that was handed out, so each failure would repeat or lose "
    "batches: let state_dict return that position, without what was prefetched, and let load_state_dict go there"
)
READS_AHEAD = (
    "reads ahead of the batch that it hands out, so each failure would lose batches: prefetch inside the dataloader, "
    "and let its state_dict return the position after the batch that was handed out"
)
OWN_WRITER = "is not used for a replica's checkpoints, which have their own writer: delete it, or override save"
MOVED_END = (
    "has returned before step {}, up to which the run makes up for missed steps: let only "
    "self.should_continue_training() end the loop"
)
UNFROZEN = (
    "has unfrozen {}, which is in no optimizer because it was built frozen: build it unfrozen and freeze it in "
    "on_setup, or set fault_tolerance.sync_frozen_parameters = true if a further optimizer trains it"
)
FROZEN_IN_GRAPH = "has changed requires_grad of {}, which a CUDA graph ignores: set training.disable_cuda_graphs = true"
GROWN_OPTIMIZER = (
    "has added a parameter to an optimizer, whose state a restarted replica could not load: add it before the "
    "checkpoint is loaded, and freeze it until it is to be trained"
)

# These are warnings:
NO_LOSS = "logs no loss through TorchTitan's metrics processor and its logger, so the run shows no steps"
MISSED_STEPS = "has missed step numbers in a stop with too few replicas: test self.step with >=, not =="


class CodeChecks:
    """The checks of one rank. Without a context, as under torchrun, there are none.

    Args:
        methods: name -> ``Class.name`` for the user's methods of the trainer.
    """

    def __init__(self, context: ReplicaContext | None, methods: Mapping[str, str]) -> None:
        self._context = context
        self._methods = methods
        self._warned: set[str] = set()
        self._has_work = False

    def note_work(self) -> None:
        """Note that this process has trained a step, which a refusal must not lose."""
        self._has_work = True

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
            context.report(CodeRefused(**context.ids(), reason=line, saves=False))
            with context.progress.waiting(), contextlib.suppress(queue.Empty):  # a failure would cause a restart
                context.commands.get(timeout=REFUSAL_SECONDS)
        raise ConfigError(line)

    def refuse_without_loss(self, method: str, text: str) -> None:
        """End the run at once in its first step. Later, training continues until it has saved, as at a stop."""
        if self._context is not None and not self._has_work:
            self.refuse(method, text)
        line = self._line(method, text)
        if self._context is not None and line not in self._warned:
            self._warned.add(line)
            self._context.report(CodeRefused(**self._context.ids(), reason=line, saves=True))

    def _line(self, method: str, text: str) -> str:
        return f"{self._methods.get(method, method)} {text}"

    def report_batch(self, found: int, shard: int, number: int, loader: str, *, is_users: bool) -> None:
        """Let the controller compare a batch's fingerprint with those of the peers, and of earlier attempts."""
        context = self._context
        if context is not None and context.rank == 0 and found:
            read = {"shard": shard, "number": number, "fingerprint": found, "loader": loader, "is_users": is_users}
            context.report(BatchRead(**context.ids(), **read))


def fingerprint(batch: Any) -> int:
    """Return a hash of a batch that is the same on any device, or 0 if it has nothing to compare."""
    return xxhash.xxh3_64_intdigest(b"".join(pieces)) if (pieces := _contents(batch)) else 0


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
