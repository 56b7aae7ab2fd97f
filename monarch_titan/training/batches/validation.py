"""The data of a validation: its division among replicas, its common end on all ranks, and the count of its tokens.

The ranks of a replica pass through the model together. Before each pass they agree on whether any of them still has
data, and whether any has failed to read it. A rank that has finished takes part with batches without labels.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from monarch_titan.control.events import ValidationSkipped
from monarch_titan.errors import one_line
from monarch_titan.installation.stock import has_released_name, users_methods
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.state_parts import StatePart, StateScope, attribute
from monarch_titan.rank.tensors import from_all_ranks, rank_count
from monarch_titan.runtime.assignments import replaced
from monarch_titan.titan import bases
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.batches.data_shards import LockstepConfig, WrappedConfig
from monarch_titan.training.code_checks import CodeChecks

AROUND_LOOP = "_monarch_titan"
"""The attribute of a validator with the function that runs TorchTitan's loop."""

logger = logging.getLogger(__name__)


class Validations:
    """Wraps the validator of a rank, and tells the controller how its validations go.

    Args:
        manager: if given, each member of a quorum validates a share of the data.
        context: None under torchrun.
    """

    def __init__(
        self, adapter: bases.Adapter, manager: ReplicaManager | None, context: ReplicaContext | None, checks: CodeChecks
    ) -> None:
        self._adapter = adapter
        self._context = context
        self._checks = checks
        self._is_share = manager is not None
        self._has_read = False
        """Whether any validation of the run has read its data."""
        self._batches: ValidationBatches | None = None
        validator = adapter.validator
        is_users = "validate" in users_methods(type(validator))
        if is_users:  # it may read its batches where we cannot see them
            validator.validate = functools.partial(self._noting_passes, validator.validate)
        if not hasattr(validator, "dl_config"):
            return
        if manager is not None:
            validator.dl_config = QuorumShardedConfig(validator.dl_config, manager)
        if is_users and adapter.options.validation_steps == -1:
            validator.dl_config = LockstepConfig(validator.dl_config, adapter.device)
        loops = (base for base in type(validator).__mro__ if "validate" in vars(base))
        if (loop := next((each for each in loops if has_released_name(each.__module__)), None)) is not None:
            has_tokens = loop.__module__.startswith("torchtitan.components.")
            self._batches = ValidationBatches(adapter, self._renew, has_tokens=has_tokens)
            _observe(loop)
            setattr(validator, AROUND_LOOP, functools.partial(self._run, self._batches))

    def parts(self) -> list[StatePart]:
        return [attribute("has_validated", StateScope.ALL, self, "_has_read")]

    @property
    def tokens(self) -> int:
        """This replica's weight in the loss of its last validation, or 0 if all replicas validate the same data."""
        return self._batches.tokens if self._is_share and self._batches is not None else 0

    def _renew(self, *_: object) -> None:
        """Keep a validation that makes progress from counting as a hang."""
        if self._context is not None:
            self._context.progress.renew_pause()

    def _noting_passes(self, validate: Callable[..., Any], *given: Any, **named: Any) -> Any:
        with contextlib.ExitStack() as hooks:
            for model in self._adapter.model_parts:
                hooks.enter_context(model.register_forward_pre_hook(torch.compiler.disable(self._renew)))
            return validate(*given, **named)

    def _run(self, batches: ValidationBatches, validate: Callable[[], Any]) -> Any:
        """Call TorchTitan's ``validate``. A later error of the data may pass, but one in the first ends the run."""
        try:
            result = batches.run(validate)
            self._has_read = True
            return result
        except NotValidated as failure:
            error = str(failure)
        step = self._adapter.step
        logger.warning("nothing was validated at step %d: %s", step, error or "there is no data")
        if error and not self._has_read:
            self._checks.refuse_without_loss("validator.dataloader", f"cannot be read in the first validation: {error}")
        elif (context := self._context) is not None and self._adapter.reports_loss():
            context.report(ValidationSkipped(replica=context.replica, step=step, error=error, is_share=self._is_share))
        return None


@functools.cache
def _observe(kind: Any) -> None:
    """Enclose the ``validate`` of TorchTitan's class, which a user's method may call in any way, or not at all."""
    validate = kind.validate

    @functools.wraps(validate)
    def observed(validator: Any, *given: Any, **named: Any) -> Any:
        call = functools.partial(validate, validator, *given, **named)
        around = vars(validator).get(AROUND_LOOP)
        return call() if around is None else around(call)

    kind.validate = observed


@dataclass(frozen=True, slots=True)
class QuorumShardedConfig(WrappedConfig):
    """A dataloader configuration that splits the data across the members of the last quorum."""

    manager: ReplicaManager

    def build(self, *, dp_world_size: int, dp_rank: int, **runtime: Any) -> Any:
        replica, replicas = self.manager.rank_and_size
        rank = dp_world_size * replica + dp_rank
        return self.config.build(dp_world_size=dp_world_size * replicas, dp_rank=rank, **runtime)


class NotValidated(Exception):
    """Ends a validation on all ranks before the same pass. Its text is the reader's error, or empty without data."""


class ValidationBatches:
    """Gives TorchTitan's validator the same number of batches on all ranks, and ends it if the data fails.

    Args:
        on_pass: called before each pass.
        has_tokens: whether the validator takes a mean over the labels of its batches.
    """

    def __init__(self, adapter: bases.Adapter, on_pass: Callable[[], None], *, has_tokens: bool) -> None:
        self._on_pass = on_pass
        self._adapter = adapter
        self._options = options = adapter.options
        self._has_tokens = has_tokens
        self._pads = has_tokens and adapter.loss_ignores_padding(options.validation_data)
        self._pass_batches = adapter.step_batches() // adapter.gradient_accumulation_steps if options.pp > 1 else 1
        self.tokens = 0
        """The replica's tokens in the loss of its last validation, which TorchTitan's validator does not tell."""

    def run(self, validate: Callable[[], Any]) -> Any:
        """Call the validator's method. If that gets no result, put back what it has changed, and raise NotValidated."""
        adapter = self._adapter
        metrics = adapter.metrics_processor
        window = adapter.throughput_counters()  # a validation uses them too, and resets them only if it finishes
        modes = {module: module.training for model in adapter.trainer.model_parts for module in model.modules()}
        config = adapter.validator.dl_config
        agreed = _AgreedConfig(config.config if isinstance(config, LockstepConfig) else config, self)
        try:
            with replaced(adapter.validator, dl_config=agreed):
                return validate()
        except NotValidated:
            vars(metrics).update(window)
            for module, training in modes.items():
                module.training = training
            raise

    def batches(self, config: Any, runtime: dict[str, Any]) -> Generator[Any]:
        """Yield this rank's batches of one validation. Raises NotValidated. All ranks must iterate together."""
        self.tokens = 0
        own = self._read(config, runtime)
        blank = None
        for number in itertools.count(1):
            batches, readers = self._next_pass(own)
            self._on_pass()
            has_ended = readers < (1 if self._pads else rank_count())
            is_empty = not self.tokens if self._has_tokens else has_ended and number == 1
            if is_empty and (has_ended or number == self._options.validation_steps):
                raise NotValidated
            if has_ended:
                return
            if self._pads and blank is None:
                blank = self._adapter.without_labels(batches[0]) if batches else None
                if readers < rank_count():  # a rank without any data does not know what a batch looks like
                    blank = next(each for each in from_all_ranks(blank) if each is not None)
            yield from batches
            yield from itertools.repeat(blank, self._pass_batches - len(batches))

    def _read(self, config: Any, runtime: dict[str, Any]) -> Iterator[Any]:
        loader = config.build(**runtime)
        try:
            if self._pads and isinstance(loader, LocalTextDataLoader):
                loader.texts.pad_last_pieces()
            for batch in loader:
                # Pipelines and compiled layers need batches of one size.
                yield self._adapter.padded(batch, runtime) if self._pads else batch
        finally:
            getattr(loader, "close", lambda: None)()

    def _next_pass(self, own: Iterator[Any]) -> tuple[list[Any], int]:
        """Return this rank's batches for a pass and the number of ranks that have any, and count their tokens."""
        batches = []
        failure = ""
        try:
            batches = list(itertools.islice(own, self._pass_batches))
        except Exception as error:  # each library has its own errors for a network or a file that is gone
            logger.exception("cannot read the validation data")
            failure = one_line(error)
        if not self._pads and len(batches) < self._pass_batches:
            batches = []
        tokens = sum(map(self._adapter.count_loss_tokens, batches)) if self._has_tokens else 0
        sums = torch.tensor([bool(failure), bool(batches), tokens])
        if rank_count() > 1:  # the validator waits for the device here anyway, when it copies the batch
            dist.all_reduce(sums := sums.to(self._adapter.device))
        failures, readers, tokens = sums.tolist()
        if failures:
            raise NotValidated(next(filter(None, from_all_ranks(failure))))
        if self._pads or readers == rank_count():
            self.tokens += tokens // (self._options.tp * self._options.cp * self._options.pp)
        return batches, readers


@dataclass(frozen=True, slots=True)
class _AgreedConfig(WrappedConfig):
    validations: ValidationBatches

    def build(self, **runtime: Any) -> Generator[Any]:
        return self.validations.batches(self.config, runtime)
