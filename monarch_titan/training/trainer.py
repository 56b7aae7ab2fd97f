"""MonarchTrainer: TorchTitan's trainer as one rank of a replica. Its methods appear in call order."""

from __future__ import annotations

import functools
import importlib
import logging
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, ClassVar, Self

import torch

from monarch_titan import titan, upstream
from monarch_titan.control.copies import CopyLost, StateFault
from monarch_titan.control.events import WriteFailed
from monarch_titan.errors import one_line
from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch
from monarch_titan.runtime.timeouts import FAILING_SAVE_SECONDS
from monarch_titan.titan import installed
from monarch_titan.titan.contract import BuildShard
from monarch_titan.training.callbacks import CallbackLogger, Callbacks
from monarch_titan.training.checkpoints.checkpointer import ReplicaCheckpoints
from monarch_titan.training.checkpoints.extra_state import random_state, set_random_state
from monarch_titan.training.context import Assignment, ReplicaContext
from monarch_titan.training.data_shards import (
    LockstepBatches,
    LockstepConfig,
    QuorumShardedConfig,
    first_batch,
    open_shard,
)
from monarch_titan.training.membership import Membership
from monarch_titan.training.metrics import StepReporter, wandb_names
from monarch_titan.training.progress import Phase
from monarch_titan.training.roles import Member, Single, Standalone
from monarch_titan.training.state.writer import SnapshotWriter
from monarch_titan.training.sync.quorum import ReplicaManager
from monarch_titan.training.tensors import on_all_ranks

logger = logging.getLogger(__name__)

ONE_REPLICA = (
    "monarch-titan: monarch.num_replicas = {} is ignored under torchrun, which trains one replica without fault "
    "tolerance; for replicas, type python in place of torchrun and its flags"
)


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

        launcher: ClassVar[Callable[[Any], Any] | None] = None
        """Creates the result of ``build()`` outside trainer processes. Set by ``monarch_titan.config_registry``."""

        def build(self, **kwargs: Any) -> Any:
            """Return a trainer in a trainer process, otherwise a whole run. TorchTitan's main can train either."""
            if not (kwargs or {"RANK", "LOCAL_RANK"} & os.environ.keys()):
                importlib.import_module("monarch_titan.config_registry")  # a user's function need not import it
            launcher = MonarchTrainer.Config.launcher
            if launcher is not None and not kwargs and "RANK" not in os.environ:
                return launcher(self)
            if not kwargs and os.environ.get("RANK") == "0" and self.monarch.num_replicas > 1:
                print(ONE_REPLICA.format(self.monarch.num_replicas), file=sys.stderr)
            installed.trainer().prepare(self)
            return titan.Trainer.Config.build(self, **kwargs)

    config: Config

    def __init__(self, config: Config, *, place: Assignment | None = None) -> None:
        self.place = place
        self.context: ReplicaContext | None = None
        self.manager: ReplicaManager | None = None
        self.membership: Membership | None = None
        self.end_was_forced = False
        """Whether an order or a lack of replicas has ended training before its last step."""
        self._replica_role = Standalone(self)
        self._titan_options = options = installed.titan_options(config)
        self._joined, self._stepped, wandb = False, False, options.wandb
        if place is not None:
            self.replica_checkpointer_class = ReplicaCheckpoints
            if config.fault_tolerance.enable:
                upstream.disable_nccl_monitor()
                upstream.limit_nccl_connecting(config.fault_tolerance.process_group_timeout_ms / 1000)
        super().__init__(config)  # for a replica, this calls _on_process_group and then _open_data
        if self.context is not None and config.monarch.tracker.replicas:
            self._start_replica_trackers(self.context, wandb=wandb)
        self.replica_checkpoints = self.checkpointer if isinstance(self.checkpointer, ReplicaCheckpoints) else None
        """The checkpointer, unless it is TorchTitan's or a user's."""
        if self.replica_checkpoints is not None:
            self.replica_checkpoints.trainer = self
        if options.validates and config.monarch.shard_validation and self.manager is not None:
            self.validator.dl_config = QuorumShardedConfig(self.validator.dl_config, self.manager)
        if options.validates and options.validation_steps == -1:
            self.validator.dl_config = LockstepConfig(self.validator.dl_config, self.device)
        self.callbacks = Callbacks(self)
        metrics = self.metrics_processor
        if self.context is not None and self.reports_loss():
            metrics.logger = StepReporter(metrics.logger, self.context, self.logged_window)
        if config.monarch.callbacks and self.reports_loss():
            metrics.logger = CallbackLogger(metrics.logger, self.callbacks)

    def _on_process_group(self) -> None:
        """Connect to the lighthouse before the model is built, so that peers wait for a replica that has a state.

        A replica that heals connects once it can train. Until then, its peers take their outer steps without it.
        """
        assert self.place is not None
        if self.place.given and not self.place.wait().sources.heals:
            self._connect()

    def _connect(self) -> ReplicaContext:
        """Wait for the assignment to a replica and start the heartbeat to the lighthouse, once."""
        assert self.place is not None
        if self.context is None:
            config, context = self.config, self.place.wait()
            config.dump_folder = context.dump_folder
            if config.fault_tolerance.enable:
                offloaded = self._titan_options.offloads
                self.manager = ReplicaManager(config.fault_tolerance, config.monarch, context, offloaded=offloaded)
                context.leave_quorum = functools.partial(self.manager.shutdown, wait=False)
            self.context = context
        return self.context

    def _open_data(self, build: BuildShard) -> Any:
        """Return the dataloader of the replica's shard. A spare waits here, with its model built."""
        self._compile_kernels(build)
        context = self._connect()
        context.load_shard = functools.partial(open_shard, build, context)
        return context.load_shard(context.replica)

    def _compile_kernels(self, build: BuildShard) -> None:
        """Take the slow part of the first step before any peer waits for this replica.

        A subclass is not built yet at this point, so its first step stays slow.
        """
        assert self.place is not None
        compiles = upstream.accelerator() is not None or self._titan_options.compiled
        if not (compiles and self.config.fault_tolerance.enable and type(self) is MonarchTrainer):
            return
        if not on_all_ranks(self.context is None, self.device):  # a spare's ranks get their replica at different times
            return
        random, began = random_state(), time.monotonic()
        with self.place.progress.waiting(Phase.PAUSE):
            batch = first_batch(build(0), Path(self.config.dump_folder).parent)
            if on_all_ranks(batch is not None, self.device):
                self.warm_up(batch)
        set_random_state(random)
        if self.config.monarch.callbacks:  # compiled code would ignore their hooks; the caches on disk stay
            torch.compiler.reset()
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
        self._replica_role.finish()

    def _continues(self) -> bool:
        """Call the subclass's ``should_continue_training``, and let the role decide."""
        self._take_role()
        method = type(self).should_continue_training
        wanted, overridden = method(self), method is not MonarchTrainer.should_continue_training
        continues = self._replica_role.continues(
            wanted, steps_remain=self.step < self._titan_options.steps, ranks_may_differ=overridden
        )
        if continues and self._stepped:
            self._replica_role.between_steps()
        return continues

    def _take_role(self) -> None:
        """Choose the role and get a state from its sources, once. TorchTitan has loaded its checkpoint by now."""
        if self._joined:
            return
        self._joined = True
        self.follow_schedules()
        if (context := self.context) is not None and self.manager is not None:
            drawn = 0 if self.replica_checkpoints is None else self.replica_checkpoints.resume_data()
            self.membership = Membership(self, self.manager, context, drawn)
            self._replica_role = Member(self, self.membership)
        elif context is not None:
            self._replica_role = Single(self, context, SnapshotWriter(context, self.config.monarch))
        self._replica_role.join()
        self.callbacks.begin()

    def should_continue_training(self) -> bool:
        """Return whether steps remain and no callback has ended the run."""
        self._take_role()  # for a subclass whose ``train`` does not call ours
        return super().should_continue_training() and not self.callbacks.ended

    def batch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        """Wrap TorchTitan's generator, whose random draw for the data workers must not change a resumed run."""
        if self.replica_checkpoints is not None:
            data_iterable = self.replica_checkpoints.preserving_random_state(data_iterable)
        if not self._titan_options.data.infinite and (self.manager is None or self.config.monarch.data_shards == 1):
            data_iterable = LockstepBatches(data_iterable, self.device)
        batches = super().batch_generator(data_iterable)
        return batches if self.context is None else self.context.progress.loading(batches)

    def train_step(self, data_iterator: Any) -> None:
        """Take one inner step, and the outer step if it completes a window."""
        self._replica_role.step(super().train_step, data_iterator)
        self.callbacks.step()
        if not self._stepped:
            self._stepped = True
            # TorchTitan does this after the step that follows the loaded one, a number that healing changes.
            self.use_training_timeouts()

    def _on_complete_gradients(self) -> None:
        # A subclass's step may change the parameters before this point.
        self._replica_role.after_backward(update_is_next=type(self).train_step is MonarchTrainer.train_step)

    def _wait_for_checkpoint(self, seconds: float | None = None) -> None:
        if self.replica_checkpoints is not None:
            self.replica_checkpoints.maybe_wait_for_saving(seconds)

    # For roles, callbacks and the actor ------------------------------------------------------------------------------

    @property
    def has_user_code(self) -> bool:
        """Whether a subclass, a callback or a validator of the user's may read or change the state after a step."""
        validator = self._titan_options.validates and not type(self.validator).__module__.startswith("torchtitan.")
        return type(self) is not MonarchTrainer or bool(self.config.monarch.callbacks) or validator

    def must_save_now(self) -> bool:
        """Return whether a checkpoint is requested after this step. All ranks call this and get the same answer."""
        return self._replica_role.must_save_now()

    def end_here(self, *, interrupted: bool) -> None:
        """Make the current step the last one. ``interrupted``: neither user code nor the data has asked for that."""
        early = interrupted and self.step < self._titan_options.steps
        self.set_last_step(self.step, interrupted=self.end_was_forced or early)

    def set_last_step(self, step: int, *, interrupted: bool) -> None:
        """Set the last step of this start, and ``end_was_forced``."""
        self._titan_options.steps, self.end_was_forced = step, interrupted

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
            cause = cause.__cause__
        return StateFault.COPY_LOST if isinstance(error, CopyLost) else None

    def close(self) -> None:
        super().close()
        if self.manager is not None:
            self.manager.shutdown(wait=False)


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
