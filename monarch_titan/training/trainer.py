"""MonarchTrainer: TorchTitan's trainer as one rank of a replica. Its methods appear in call order."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, Self

import torch.distributed as dist

from monarch_titan import titan, upstream
from monarch_titan.control.copies import CopyLost, StateFault
from monarch_titan.control.events import DataEnded, RowsLeftOut, TrainerFinished, WriteFailed
from monarch_titan.errors import one_line
from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch
from monarch_titan.titan.port import BuildShard, Hooks
from monarch_titan.training.callbacks import CallbackLogger, Callbacks
from monarch_titan.training.checkpoints.checkpointer import ReplicaCheckpoints
from monarch_titan.training.context import Assignment, ReplicaContext
from monarch_titan.training.data_shards import LockstepBatches, LockstepConfig, QuorumShardedConfig, open_shard
from monarch_titan.training.membership import Membership
from monarch_titan.training.metrics import StepReporter, wandb_names
from monarch_titan.training.state.copies import Copies
from monarch_titan.training.step_vote import StepVote
from monarch_titan.training.sync.gradients import StepSuperseded
from monarch_titan.training.sync.quorum import ReplicaManager
from monarch_titan.training.tensors import on_all_ranks

SHOWN_ROWS = 3
"""Number of skipped rows per report for which the reason is included."""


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
            launcher = MonarchTrainer.Config.launcher
            if launcher is not None and not kwargs and "RANK" not in os.environ:
                return launcher(self)
            titan.prepare(self)
            return titan.Trainer.Config.build(self, **kwargs)

    config: Config

    def __init__(self, config: Config, *, place: Assignment | None = None) -> None:
        self.place = place
        self.context: ReplicaContext | None = None
        self.manager: ReplicaManager | None = None
        self.membership: Membership | None = None
        self.interrupted = False
        """Whether an order or a lack of replicas has ended training before its last step."""
        self._copies: Copies | None = None
        self._facts = facts = titan.facts(config)
        self._stepped, wandb = False, facts.wandb
        hooks = Hooks(on_meet=self._connect_early, on_loaded=self._join_peers, on_gradients=self._average_gradients)
        super().__init__(config, hooks)
        if self.context is not None and config.monarch.tracker.replicas:
            self._start_replica_trackers(self.context, wandb=wandb)
        if isinstance(self.checkpointer, ReplicaCheckpoints):
            self.checkpointer.trainer = self
        if facts.validates and config.monarch.shard_validation and self.manager is not None:
            self.validator.dl_config = QuorumShardedConfig(self.validator.dl_config, self.manager)
        if facts.validates and facts.validation_steps == -1:
            self.validator.dl_config = LockstepConfig(self.validator.dl_config, self.device)
        self.callbacks = Callbacks(self)
        metrics = self.metrics_processor
        if self.context is not None and self.reports_loss():
            metrics.logger = StepReporter(metrics.logger, self.context, self.logged_window)
        if config.monarch.callbacks and self.reports_loss():
            metrics.logger = CallbackLogger(metrics.logger, self.callbacks)

    def _connect_early(self) -> None:
        """Connect to the lighthouse before the model is built, so that peers wait for a replica that has a state.

        A replica that heals connects once its model is built. Until then, its peers take their outer steps without it.
        """
        if self.place is not None:
            self.build_as_replica(self._open_data, ReplicaCheckpoints)
            if self.place.given and not self.place.wait().heals:
                self._connect()

    def _connect(self) -> ReplicaContext:
        """Wait for the assignment to a replica and start the heartbeat to the lighthouse, once."""
        assert self.place is not None
        if self.context is None:
            config, context = self.config, self.place.wait()
            config.dump_folder = context.dump_folder
            if config.fault_tolerance.enable:
                offloaded = self._facts.offloads
                self.manager = ReplicaManager(config.fault_tolerance, config.monarch, context, offloaded=offloaded)
                context.leave_quorum = functools.partial(self.manager.shutdown, wait=False)
            self.context = context
        return self.context

    def _open_data(self, build: BuildShard) -> Any:
        """Return the dataloader of the replica's shard. A spare waits here, with its model built."""
        context = self._connect()
        context.load_shard = functools.partial(open_shard, build, context)
        return context.load_shard(context.replica)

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
        super().train()
        self.callbacks.call("on_end")
        if self.context is None:
            return
        self._report_finished(self.context)
        with self.context.progress.waiting():
            while (joined := self.context.commands.get()) is not None:
                try:
                    if self.manager is not None and self.manager.help_peer_heal():
                        self._report_finished(self.context)
                finally:
                    joined.set_result(None)

    def _join_peers(self) -> None:
        """Join the peers, and continue from a copy in host memory or heal if this replica is behind."""
        if self.context is not None and self.config.monarch.recovery.copy_interval != 0:
            self._copies = Copies(self, self.context)
        checkpoints = self.checkpointer if isinstance(self.checkpointer, ReplicaCheckpoints) else None
        if self.manager is not None and self.context is not None:
            drawn = checkpoints.resume_data() if checkpoints is not None else 0
            self.membership = Membership(self, self.manager, self.context, drawn)
        if checkpoints is not None:
            checkpoints.join()
        if self._copies is not None:
            self._copies.restore()
        if self.membership is not None:
            self.membership.catch_up()
        self.callbacks.begin()

    def should_continue_training(self) -> bool:
        """Return whether steps remain and no callback has ended the run."""
        return super().should_continue_training() and not self.callbacks.ended

    def _continues(self) -> bool:
        """Call the subclass's ``should_continue_training``. An early end applies to all at the next outer step."""
        method = type(self).should_continue_training
        continues = method(self)
        if self.membership is not None and self.membership.rejoin is not None and self.step < self._facts.steps:
            self.membership.rejoin.between_steps()
        if self.membership is None and method is not MonarchTrainer.should_continue_training:
            continues = on_all_ranks(continues, self.device)  # ranks may disagree, for example about the time
        if continues and self._stepped and self._copies is not None:
            self._copies.between_steps()
        if continues or self.step >= self._facts.steps:
            return continues
        if self.membership is not None:
            self.callbacks.request(ends=True)
            return True
        self._facts.steps = self.step
        if self.checkpointer is not None:
            self.checkpointer.save(self.step, last_step=True)
        return False

    def batch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        """Wrap TorchTitan's generator, whose random draw for the data workers must not change a resumed run."""
        if isinstance(self.checkpointer, ReplicaCheckpoints):
            data_iterable = self.checkpointer.preserving_random_state(data_iterable)
        if not self._facts.data.infinite and (self.manager is None or self.config.monarch.shards == 1):
            data_iterable = LockstepBatches(data_iterable, self.device)
        batches = super().batch_generator(data_iterable)
        return batches if self.context is None else self.context.progress.loading(batches)

    def train_step(self, data_iterator: Any) -> None:
        """Take one inner step, and the outer step if it completes a window."""
        with self.context.progress.step() if self.context is not None else contextlib.nullcontext():
            try:
                if self.membership is None:
                    super().train_step(data_iterator)
                    self._save_alone_if_requested()
                else:
                    self._member_step(self.membership)
            except self.DataExhausted:
                if self.step == 1:
                    raise
                self._end_before_this_step()
            self._report_skipped_rows()
        self.callbacks.step()
        if not self._stepped:
            self._stepped = True
            # TorchTitan does this after the step that follows the loaded one, a number that healing changes.
            self.use_training_timeouts()

    @functools.cached_property
    def _save_vote(self) -> StepVote:
        return StepVote(upstream.replica_store(), dist.get_rank())

    def must_save_now(self) -> bool:
        """Return whether a checkpoint is requested after this step. All ranks call this and get the same answer."""
        return self.context is not None and self._facts.checkpoints and self._save_vote.decide(self.context.save_now)

    def _save_alone_if_requested(self) -> None:
        """Without fault tolerance, mark this step for a requested checkpoint, or as the last one."""
        if self.context is None or not self.must_save_now():
            return
        self.context.save_now = False
        if not on_all_ranks(not self.context.end_requested, self.device):
            self.end_here(interrupted=True)
        elif isinstance(self.checkpointer, ReplicaCheckpoints):
            self.checkpointer.requested_step = self.step

    def end_here(self, *, interrupted: bool) -> None:
        """Make the current step the last one. ``interrupted``: neither user code nor the data has asked for that."""
        self.interrupted |= interrupted and self.step < self._facts.steps
        self._facts.steps = self.step

    def _member_step(self, membership: Membership) -> None:
        with membership.until_peers_finished():
            trained = False
            while not trained:
                membership.begin_step()
                with contextlib.suppress(StepSuperseded):
                    if membership.finite_data is None:
                        super().train_step(membership.batches)
                    else:
                        membership.finite_data.step(super().train_step)
                    trained = True
            self._wait_for_copy()
            membership.end_step()

    def _wait_for_copy(self) -> None:
        """Wait until the state may change, in a step that may have had no optimizer step."""
        if self._copies is not None:
            self._copies.wait()

    def _average_gradients(self) -> None:
        """Average the gradients with the peers, if the method does so at every step, and finish a running copy."""
        if self.membership is not None:
            self.membership.end_backward()
        # A subclass's step may change the parameters before this point.
        if self._copies is not None and type(self).train_step is MonarchTrainer.train_step:
            self._copies.before_update()

    def log(self, **values: float) -> None:
        """Log custom metrics at the current step to the run's events and trackers.

        All ranks may call this, but only the rank that reports the loss counts. Average over ranks yourself if needed.
        The trackers show the mean over replicas.
        """
        self.metrics_processor.logger.log(values, self.step)

    def _end_before_this_step(self) -> None:
        """Make the previous step the last one, because the data ran out during this step."""
        self._wait_for_copy()
        self.step -= 1
        self._facts.steps = self.step
        if self.membership is not None:
            self.membership.sync.sync_remaining_fragments()

    def _report_skipped_rows(self, at_end: bool = False) -> None:
        """Report unusable rows of the data to the controller."""
        if (context := self.context) is None:
            return
        for texts in context.texts:
            if not (at_end or texts.left_out.should_report()):
                continue
            rows, more = texts.left_out.take()
            if rows:
                why = [texts.why(row) for row in rows[:SHOWN_ROWS]]
                context.report(RowsLeftOut(replica=context.replica, rows=rows, more=more, why=why))

    def _report_finished(self, context: ReplicaContext) -> None:
        self._report_skipped_rows(at_end=True)
        outer_step, state = 0, ""
        if self.membership is not None:
            outer_step, state = self.membership.manager.current_step(), self.membership.sync.digest()
            if context.rank == 0 and all(self.membership.seen.ended):
                context.report(DataEnded(replica=context.replica, step=self.step))
        end = {"step": self.step, "outer_step": outer_step, "state": state, "interrupted": self.interrupted}
        context.report(TrainerFinished(**context.ids(), **end))

    def state_fault(self, error: BaseException) -> StateFault | None:
        """Return the fault of the state that an error of ``train`` shows, if any."""
        cause: BaseException | None = error
        while cause is not None:  # a callback's error is wrapped
            if self.diverged(cause):
                return StateFault.DIVERGED
            cause = cause.__cause__
        return StateFault.COPY_LOST if isinstance(error, CopyLost) else None

    def close(self) -> None:
        super().close()
        if self.manager is not None:
            self.manager.shutdown(wait=False)


def as_monarch(config: Any) -> MonarchTrainer.Config:
    """Add this package's sections to the configuration of TorchTitan's trainer, or of a trainer derived from it."""
    return titan.extend_config(config, monarch_trainer)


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
