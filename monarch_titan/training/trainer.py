"""MonarchTrainer: TorchTitan's trainer as one rank of a replica. Its methods appear in call order.

It connects TorchTitan's hooks to the objects that own the step (``training.clock``), the state (``training.parts``) and
the loop (``training.loop``), and builds those objects.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, ClassVar, Self

import torch

from monarch_titan import plugin, titan, upstream
from monarch_titan.control.copies import CopyLost, StateFault
from monarch_titan.control.events import WriteFailed
from monarch_titan.errors import one_line
from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch
from monarch_titan.runtime.timeouts import FAILING_SAVE_SECONDS
from monarch_titan.titan import compat, installed
from monarch_titan.titan.contract import BuildShard
from monarch_titan.titan.trainer import TITAN_STATES
from monarch_titan.training.assembly import Components, build_loop
from monarch_titan.training.callbacks import CallbackLogger, Callbacks
from monarch_titan.training.checkpoints.background import REPLICA
from monarch_titan.training.checkpoints.checkpointer import ReplicaCheckpoints
from monarch_titan.training.clock import Clock
from monarch_titan.training.context import Assignment, ReplicaContext
from monarch_titan.training.data_shards import (
    Loaders,
    LockstepBatches,
    first_batch,
)
from monarch_titan.training.loop import Loop
from monarch_titan.training.metrics import StepReporter, wandb_names
from monarch_titan.training.outliers.meter import StepLoss
from monarch_titan.training.progress import Phase, Progress
from monarch_titan.training.randomness import Randomness, random_state, set_random_state
from monarch_titan.training.state.healing import trainer_parts
from monarch_titan.training.state.registered import Registered
from monarch_titan.training.step_vote import StepVote
from monarch_titan.training.sync.base import StepTokens
from monarch_titan.training.sync.quorum import ReplicaManager, StateIsWrong
from monarch_titan.training.tensors import on_all_ranks
from monarch_titan.training.validation import divide_validation

logger = logging.getLogger(__name__)

ONE_REPLICA = (
    "monarch-titan: monarch.num_replicas = {} is ignored under torchrun, which trains one replica without fault "
    "tolerance; for replicas, type python in place of torchrun and its flags"
)

_assignment: ContextVar[Assignment | None] = ContextVar("assignment", default=None)
"""Carries ``place`` from ``Config.build`` past a subclass's constructor that has TorchTitan's signature."""


class MonarchTrainer(titan.Trainer):
    """One rank's training loop, in quorum with the same rank of the other replicas.

    Without ``place``, as under torchrun, it trains a single replica. With ``place``, it builds as much as possible
    before it needs to know its replica, so a spare is ready when a replica fails.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(titan.Trainer.Config):
        torchtitan: Base = field(default_factory=Base)
        fault_tolerance: FaultTolerance = field(default_factory=FaultTolerance)
        float8_comm: Float8Comm = field(default_factory=Float8Comm)
        monarch: Monarch = field(default_factory=Monarch)

        @classmethod
        def based_on(cls, base: titan.Trainer.Config, **options: Any) -> Self:
            """Return a copy of a TorchTitan configuration, with ``options`` added or replaced."""
            return cls(**{each.name: getattr(base, each.name) for each in fields(base)} | options)

        launcher: ClassVar[Callable[[Any], Any] | None] = plugin.build_run
        """Creates the result of ``build()`` outside trainer processes."""

        def build(self, **kwargs: Any) -> Any:
            """Return a trainer in a trainer process, otherwise a whole run. TorchTitan's main can train either."""
            launcher = MonarchTrainer.Config.launcher
            if launcher is not None and not kwargs and not plugin.is_rank():
                return launcher(self)
            if not kwargs and os.environ.get("RANK") == "0" and self.monarch.num_replicas > 1:
                print(ONE_REPLICA.format(self.monarch.num_replicas), file=sys.stderr)
            installed.trainer().prepare(self)
            token = _assignment.set(kwargs.get("place"))
            if "place" not in inspect.signature(compat.owner(type(self))).parameters:
                kwargs.pop("place", None)
            try:
                return titan.Trainer.Config.build(self, **kwargs)
            finally:
                _assignment.reset(token)

    config: Config

    def __init__(self, config: Config, *, place: Assignment | None = None) -> None:
        self.place = place = place or _assignment.get()
        self.context: ReplicaContext | None = None
        self.manager: ReplicaManager | None = None
        self._titan_options = options = installed.titan_options(config)
        self._step_clock = Clock(self, options)
        self._randomness = Randomness(seed_per_replica=config.fault_tolerance.seed_per_replica is not False)
        self._replica_loop: Loop | None = None
        self._user_states = Registered({})
        self._save_vote: StepVote | None = None
        self._joined, self._stepped, wandb = False, False, options.wandb
        if place is not None:
            self.replica_checkpointer_class = ReplicaCheckpoints
            upstream.on_compilation(place.progress.note_compilation)
            if config.fault_tolerance.enable:
                upstream.disable_nccl_monitor()
                upstream.limit_nccl_connecting(config.fault_tolerance.process_group_timeout_ms / 1000)
        super().__init__(config)  # for a replica, this calls _on_process_group and then _open_data
        self.replica_checkpoints = self.checkpointer if isinstance(self.checkpointer, ReplicaCheckpoints) else None
        """The checkpointer, unless it is TorchTitan's or a user's."""
        sharers = self.manager if config.monarch.shard_validation else None
        validated = None
        if options.validates:
            validated = divide_validation(self.validator, options, sharers, self.count_loss_tokens, self.device)
        self.callbacks = Callbacks(config.monarch, self._step_clock, self)
        metrics: Any = self.metrics_processor  # our wrappers are no subclasses of TorchTitan's logger
        if (context := self.context) is not None:
            if isinstance(self.checkpointer, ReplicaCheckpoints):
                self.checkpointer.attach(context, self._step_clock, self.changed_options)
            if config.monarch.tracker.replicas:
                self._start_replica_trackers(context, wandb=wandb)
            if self.reports_loss():
                metrics.logger = StepReporter(
                    metrics.logger, context, self.logged_window, lambda: self._loss_tokens, validated
                )
        if self.reports_loss():
            progress = place.progress if place else Progress(config.monarch.recovery)
            metrics.logger = CallbackLogger(metrics.logger, self.callbacks, progress)

    def _on_process_group(self) -> None:
        """Connect to the lighthouse before the model is built, so that peers wait for a replica that loads its state.

        A replica that heals connects once it can train. Until then, its peers take their outer steps without it.
        """
        assert self.place is not None
        if self.place.given and not self.place.wait().sources.heals:
            self._connect(self.place)

    def _connect(self, place: Assignment) -> ReplicaContext:
        """Wait for the assignment to a replica and start the heartbeat to the lighthouse, once."""
        if self.context is None:
            config, context, clock = self.config, place.wait(), self._step_clock
            config.dump_folder = context.dump_folder
            if config.fault_tolerance.enable:
                self.manager = ReplicaManager(
                    config.fault_tolerance,
                    config.monarch,
                    context,
                    at_end=lambda: clock.at_end,
                    offloaded=self._titan_options.offloads,
                )
                context.on_failure.callback(self.manager.shutdown, wait=False)
            self.context = context
        return self.context

    def _open_data(self, build: BuildShard) -> Any:
        """Return the dataloader of the replica's shard. A spare waits here, with its model built."""
        assert self.place is not None
        self._compile_kernels(build, self.place)
        context = self._connect(self.place)
        self._shard_loaders = Loaders(build, self.batch_generator, context)
        return self._shard_loaders.open(context.replica)

    def _compile_kernels(self, build: BuildShard, place: Assignment) -> None:
        """Take the slow part of the first step before any peer waits for this replica.

        A subclass is not built yet at this point, so its first step stays slow.
        """
        compiles = upstream.accelerator() is not None or self._titan_options.compiled
        if not (compiles and self.config.fault_tolerance.enable and type(self) is MonarchTrainer):
            return
        if not on_all_ranks(self.context is None, self.device):  # a spare's ranks get their replica at different times
            return
        random, began = random_state(), time.monotonic()
        with place.progress.waiting(Phase.PAUSE):
            batch = first_batch(build(0), Path(self.config.dump_folder).parent)
            if on_all_ranks(batch is not None, self.device):
                self.warm_up(batch)
        set_random_state(random)
        if self.config.monarch.callbacks:  # compiled code would ignore their hooks; the caches on disk stay
            torch.compiler.reset()
            upstream.on_compilation(place.progress.note_compilation)
        logger.info("A pass without an update has compiled the kernels in %.1f s.", time.monotonic() - began)

    def _start_replica_trackers(self, context: ReplicaContext, *, wandb: bool) -> None:
        """Start the replica's TensorBoard and W&B. If they fail, training continues without them."""
        if wandb:
            os.environ.update(wandb_names(context, os.environ))
        try:
            self.start_trackers()
        except Exception as error:  # noqa: BLE001 (each tracker's library has its own errors)
            reason = getattr(error, "strerror", None) or one_line(error)
            context.report(WriteFailed(replica=context.replica, step=0, error=reason))

    # The loop --------------------------------------------------------------------------------------------------------

    def train(self) -> None:
        """Train all steps, then wait for the peers, so that a lagging replica can still heal from this one."""
        self.should_continue_training = self._continues  # type: ignore[method-assign]
        try:
            super().train()
        except Exception:
            self._wait_for_checkpoint(FAILING_SAVE_SECONDS)
            raise
        self._wait_for_checkpoint()
        self.callbacks.call("on_end")
        if self._replica_loop is not None:
            self._replica_loop.finish()

    def _continues(self) -> bool:
        """Call the subclass's ``should_continue_training``, and make its answer that of all ranks and replicas."""
        self._begin_training()
        method, clock = type(self).should_continue_training, self._step_clock
        wanted = method(self)
        if method is not MonarchTrainer.should_continue_training and not self._has_peers:
            wanted = on_all_ranks(wanted, self.device)  # ranks may differ, for example about the time
        if self._replica_loop is not None:
            wanted = self._replica_loop.continues(wanted=wanted, stepped=self._stepped)
        if not (wanted or clock.at_end):
            clock.end_here(interrupted=False)
            self._save_checkpoint()
        return wanted

    def _begin_training(self) -> None:
        """Build the loop and recover the state, once. TorchTitan has loaded its checkpoint by now."""
        if self._joined:
            return
        self._joined, clock = True, self._step_clock
        self.follow_schedules()
        clock.start()
        if (context := self.context) is None:
            self.callbacks.after("on_begin", 0)
            return
        self._configured_accumulation, self._full_tokens = self.gradient_accumulation_steps, self.full_step_tokens()
        if self._titan_options.checkpoints:
            self._save_vote = StepVote(upstream.replica_store(), context.rank)
        self._user_states = Registered(self.registered_states(), (*TITAN_STATES, *self.other_tensor_states(), REPLICA))
        loop = self._replica_loop = build_loop(self.config, context, self.manager, clock, self._components())
        if loop.pace.may_cut:  # a slow replica may skip all steps that ``metrics.log_freq`` selects
            should_log = self.metrics_processor.should_log
            self.metrics_processor.should_log = lambda step: should_log(step) or loop.pace.is_slow
        if self._titan_options.validates:
            is_due = self.validator.should_validate
            self.validator.should_validate = lambda step: not clock.went_back and is_due(step)
        loop.recover()
        if loop.sync.window and (clock.committed or clock.interrupted):  # as its peers do after that outer step
            self._save_checkpoint()
        self.callbacks.after("on_begin", loop.sync.outer_step)
        self._restore_late_states(last_chance=False)
        # A replica that heals in its first step does not know that step yet.
        self._randomness.begin(context.replica, -context.attempt if loop.sync.needs_peer_state else self.step)

    def _components(self) -> Components:
        parts = [
            *trainer_parts(self.model_parts, self.optimizers, self.lr_schedulers, self),
            replace(Registered(self.other_tensor_states()).part("averages"), needs_all_ranks=bool),
            self._user_states.part("registered"),
            *self._step_clock.parts(),
            *self.callbacks.parts(),
            *self._randomness.parts(),
        ]
        return Components(
            parts=parts,
            model_parts=self.model_parts,
            optimizers=self.optimizers,
            dataloader=self.dataloader,
            loaders=self._shard_loaders,
            step_batches=self._step_batches(),
            loading_times=self.metrics_processor.data_loading_times,
            checkpoints=self.replica_checkpoints,
            recorded_options=self.recorded_options,
            exporter=self.prepare_export,
            device=self.device,
            has_user_code=self.has_user_code,
        )

    def _restore_late_states(self, *, last_chance: bool) -> None:
        """Restore the objects that were registered with the checkpointer after the state was loaded."""
        names = self._user_states.adopt(last_chance=last_chance)
        if names and not self._stepped and self.replica_checkpoints is not None:
            self.replica_checkpoints.load_states(names)

    def should_continue_training(self) -> bool:
        """Return whether steps remain."""
        self._begin_training()  # for a subclass whose ``train`` does not call ours
        return super().should_continue_training()

    def batch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        """Wrap TorchTitan's generator, whose random draw for the data workers must not change a resumed run."""
        if self.place:
            data_iterable = self._randomness.preserved(data_iterable)
        if not self._titan_options.data.infinite and (not self._has_peers or self.config.monarch.data_shards == 1):
            data_iterable = LockstepBatches(data_iterable, self.device)
        batches = super().batch_generator(data_iterable)
        return self.place.progress.loading(batches) if self.place else batches

    def train_step(self, data_iterator: Any) -> None:
        """Take one inner step, and the outer step if it completes a window."""
        clock, loop = self._step_clock, self._replica_loop
        if loop is not None:
            loop.step(self._inner_step, data_iterator, self.must_save_now)
        else:
            with clock.until_data_ends(self.DataExhausted):
                self._inner_step(data_iterator)
        if not clock.went_back:
            self.callbacks.after("on_step", loop.sync.outer_step if loop else 0)
        self._restore_late_states(last_chance=True)
        if self.config.monarch.callbacks and not self._has_peers:  # no outer step would apply their request
            clock.apply(clock.submit().on_all_ranks(self.device))
        if not self._stepped:
            self._stepped = True
            # TorchTitan does this after the step that follows the loaded one, a number that healing changes.
            self.use_training_timeouts()

    def _inner_step(self, batches: Iterator[Any]) -> None:
        monarch = self.config.monarch
        if monarch.global_batch == "fixed" and self.manager is not None:  # accumulate our share of the global batch
            total = self._configured_accumulation * monarch.num_replicas
            self.gradient_accumulation_steps = share(total, *self.manager.rank_and_size)
        super().train_step(batches)  # type: ignore[arg-type]  # 0.4 also keeps this method as an attribute

    def _on_complete_gradients(self) -> None:
        if self._replica_loop is None:
            return
        if self._loss_tokens is not None and self.config.fault_tolerance.weigh_by_tokens is not False:
            tokens = StepTokens(self._loss_tokens, self._full_tokens)
        elif self.config.monarch.global_batch == "fixed":
            tokens = StepTokens(self.gradient_accumulation_steps, self._configured_accumulation)
        else:
            tokens = StepTokens(1, 1)
        # A user's step may have changed the state by now, and so may any hook of a registered object.
        untouched = not (_overrides_step(type(self)) or self._user_states.names())
        self._replica_loop.after_backward(
            tokens, StepLoss(self._loss_share(), self._loss_tokens), update_is_next=untouched
        )

    def _save_checkpoint(self) -> None:
        """Save at a step after which TorchTitan's loop does not, if a checkpoint is due."""
        if self.checkpointer is not None:
            self.checkpointer.save(self.step, last_step=self.step == self._step_clock.last_step)

    def _wait_for_checkpoint(self, seconds: float | None = None) -> None:
        if self.replica_checkpoints is not None:
            self.replica_checkpoints.maybe_wait_for_saving(seconds)

    # For callbacks, subclasses and the actor --------------------------------------------------------------------------

    @property
    def membership(self) -> Loop | None:
        """The loop of a replica that takes outer steps with TorchFT, once training has begun."""
        return self._replica_loop if self._has_peers else None

    @property
    def _has_peers(self) -> bool:
        return self.manager is not None

    @property
    def end_was_forced(self) -> bool:
        """Whether an order or a lack of replicas has ended training before its last step."""
        return self._step_clock.interrupted

    @end_was_forced.setter
    def end_was_forced(self, interrupted: bool) -> None:
        self.set_last_step(self._step_clock.last_step, interrupted=interrupted)

    @property
    def has_user_code(self) -> bool:
        """Whether a subclass, a callback or a validator of the user's may read or change the state after a step."""
        validator = self._titan_options.validates and not type(self.validator).__module__.startswith("torchtitan.")
        return type(self) is not MonarchTrainer or bool(self.config.monarch.callbacks) or validator

    def must_save_now(self) -> bool:
        """Return whether a checkpoint is requested after this step. All ranks call this and get the same answer."""
        vote, context = self._save_vote, self.context
        return bool(vote and context and vote.decide(context.save_now))

    def end_here(self, *, interrupted: bool) -> None:
        """Make the current step the last one. ``interrupted``: neither user code nor the data has asked for that."""
        self._step_clock.end_here(interrupted=interrupted)

    def set_last_step(self, step: int, *, interrupted: bool) -> None:
        """Set the last step of this start, and ``end_was_forced``."""
        self._step_clock.end_at(step, interrupted=interrupted)

    def log(self, **values: float) -> None:
        """Log custom metrics at the current step to the run's events and trackers.

        All ranks may call this, but only the rank that reports the loss counts. Average over ranks yourself if needed.
        The trackers show the mean over replicas.
        """
        self.metrics_processor.logger.log(values, self.step)

    def state_fault(self, error: BaseException) -> StateFault | None:
        """Return the fault of the state that an error of ``train`` shows, if any."""
        cause: BaseException | None = error
        while cause is not None:  # a callback's error is wrapped
            if self.is_divergence(cause):
                return StateFault.DIVERGED
            if self._is_replay_mismatch(cause):
                return StateFault.BAD_HOST
            if isinstance(cause, StateIsWrong):
                return StateFault.DIFFERS
            cause = cause.__cause__
        return StateFault.COPY_LOST if isinstance(error, CopyLost) else None

    def close(self) -> None:
        super().close()
        if self.manager is not None:
            self.manager.shutdown(wait=False)


def share(micro_batches: int, rank: int, members: int) -> int:
    """Return one quorum member's share of a step's micro-batches, at least 1."""
    each, remainder = divmod(micro_batches, members)
    return max(1, each + (rank < remainder))


@functools.cache
def _overrides_step(trainer: type) -> bool:
    """Return whether a class of the user's has its own ``train_step``."""
    modules = (base.__module__ for base in trainer.__mro__ if "train_step" in vars(base))
    return not all(module.startswith(("monarch_titan.", "torchtitan.")) for module in modules)


def as_monarch(config: Any) -> MonarchTrainer.Config:
    """Add this package's sections to the configuration of TorchTitan's trainer, or of a trainer derived from it."""
    return installed.base_configs().extend_config(config, monarch_trainer)


@functools.cache
def monarch_trainer(trainer: type[titan.Trainer], config: type[titan.Trainer.Config]) -> type[MonarchTrainer]:
    """Return a class that combines MonarchTrainer with a subclass of TorchTitan's trainer, such as Flux's.

    ``config`` is that trainer's configuration class, or a subclass of it.
    """
    if config is trainer.Config and issubclass(trainer, MonarchTrainer):
        return trainer
    if config is trainer.Config and issubclass(MonarchTrainer, trainer):
        return MonarchTrainer

    @dataclass(kw_only=True, slots=True)
    class Config(config):  # type: ignore[misc, valid-type]
        torchtitan: Base = field(default_factory=Base)
        fault_tolerance: FaultTolerance = field(default_factory=FaultTolerance)
        float8_comm: Float8Comm = field(default_factory=Float8Comm)
        monarch: Monarch = field(default_factory=Monarch)

        build = MonarchTrainer.Config.build

    bases = (trainer,) if issubclass(trainer, MonarchTrainer) else (MonarchTrainer, trainer)
    return type(f"Monarch{trainer.__name__}", bases, {"Config": Config})
