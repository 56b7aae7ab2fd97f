"""MonarchTrainer: TorchTitan's Trainer as one rank of a replica.

Nothing of the core trainer is copied. Its components are rebound while it builds itself, and the loop is followed
through the methods that it calls.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, fields, replace
from datetime import timedelta
from typing import Any, ClassVar, Self

import torch
from torchtitan.components.dataloader import DataloaderExhaustedError
from torchtitan.distributed import ParallelDims
from torchtitan.distributed import utils as dist_utils
from torchtitan.trainer import Trainer

from monarch_titan import upstream
from monarch_titan.control.events import RowsLeftOut, TrainerFinished, WriteFailed
from monarch_titan.errors import one_line
from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch
from monarch_titan.titan.hugging_face import find_experts
from monarch_titan.titan.v3 import cpu
from monarch_titan.titan.v3.changes import DOCUMENTS, recorded
from monarch_titan.titan.v3.optimizers import ChangedOptions, follow_schedules
from monarch_titan.titan.v3.quantization import convert_model
from monarch_titan.training import metrics as float8_comm
from monarch_titan.training.callbacks import CallbackLogger, Callbacks
from monarch_titan.training.checkpoints import ReplicaCheckpoints, of_replica
from monarch_titan.training.context import Assignment, ReplicaContext
from monarch_titan.training.data_shards import LockstepBatches, LockstepConfig, SharedConfig, shard_by_replica
from monarch_titan.training.gradients import StepSuperseded
from monarch_titan.training.membership import Membership
from monarch_titan.training.metrics import StepReporter, wandb_names
from monarch_titan.training.quorum import ReplicaManager
from monarch_titan.training.tensors import on_all_ranks

SHOWN_ROWS = 3
"""Of those that are told at once, how many with what is wrong with them."""


class MonarchTrainer(Trainer):
    """One rank's training loop, in quorum with the same rank of the other replicas.

    Without a place (``RANK`` set by torchrun, nobody else) it trains one replica plainly. With one it builds itself as
    far as it can before it knows whose: a spare has it all behind it when a replica fails.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        torchtitan: Base = field(default_factory=Base)
        fault_tolerance: FaultTolerance = field(default_factory=FaultTolerance)
        float8_comm: Float8Comm = field(default_factory=Float8Comm)
        monarch: Monarch = field(default_factory=Monarch)

        @classmethod
        def based_on(cls, base: Trainer.Config, **options: Any) -> Self:
            """All that a configuration of TorchTitan's says, with these options instead or besides."""
            return cls(**{each.name: getattr(base, each.name) for each in fields(base)} | options)

        launcher: ClassVar[Callable[[Any], Any] | None] = None
        """What ``build()`` gives in a process that is not a trainer; set by ``monarch_titan.config_registry``."""

        def build(self, **kwargs: Any) -> Any:
            """A trainer in a trainer's process, the run in any other: TorchTitan's main calls train() on either."""
            launcher = MonarchTrainer.Config.launcher
            if launcher is not None and not kwargs and "RANK" not in os.environ:
                return launcher(self)
            cpu.adapt(self)
            float8_comm.adapt(self)
            convert_model(self)
            return Trainer.Config.build(self, **kwargs)

    config: Config

    def __init__(self, config: Config, *, place: Assignment | None = None) -> None:
        self.place = place
        self.context: ReplicaContext | None = None
        self.manager: ReplicaManager | None = None
        self.membership: Membership | None = None
        self._later_metrics: Any = None
        self._joined = self._stepped = False
        self._micro_batches = 0
        upstream.install_loaded_positions()
        self.recorded_options = recorded(config)
        """Those that checkpoints are written with; ``config`` changes while it trains."""
        super().__init__(config)
        if self.context is not None and self.context.texts:
            self.recorded_options[DOCUMENTS] = self.context.texts[0].documents
        self.changed_options = ChangedOptions(self.optimizers.optimizers, self.recorded_options["optimizer"])
        if self._later_metrics is not None and self.context is not None:
            self._log_metrics(self.context, self._later_metrics)
        if isinstance(self.checkpointer, ReplicaCheckpoints):
            self.checkpointer.trainer = self
            find_experts(getattr(self.checkpointer, "sd_adapter", None))
        if config.validator.enable and config.monarch.shard_validation and self.manager is not None:
            self.validator.dl_config = SharedConfig(self.validator.dl_config, self.manager)
        if config.validator.enable and config.validator.steps == -1:
            self.validator.dl_config = LockstepConfig(self.validator.dl_config, self.device)
        if self.parallel_dims.pp_enabled:
            upstream.take_microbatches(self.pp_schedule)
        self.callbacks = Callbacks(self)
        if self.context is not None and self._reports_steps(self.context.rank):
            self.metrics_processor.logger = StepReporter(
                self.metrics_processor.logger, self.context, config.metrics.log_freq, self.parallel_dims.world_size
            )

        if config.monarch.callbacks and self._reports_steps(torch.distributed.get_rank()):
            self.metrics_processor.logger = CallbackLogger(self.metrics_processor.logger, self.callbacks)

    def _reports_steps(self, rank: int) -> bool:
        """True on the first rank that knows the loss, which of a pipeline are those with its last stage."""
        dims = self.parallel_dims
        return rank % (dims.world_size // dims.pp) == 0 and (not dims.pp_enabled or self.pp_has_last_stage)

    def init_distributed(self) -> ParallelDims:
        """Form the replica's own process group, then the manager that joins its peers."""
        dims = super().init_distributed()
        spec = self.config.model_spec
        if self.place is not None:
            if self.config.monarch.tracker.replicas:
                self._later_metrics = self.config.metrics
            self.config.metrics = replace(self.config.metrics, enable_tensorboard=False, enable_wandb=False)
            if self.place.given:
                self._take_place(self.place)  # before the model is built, so that peers see the replica come
        spec.parallelize_fn = self._rebound(spec.parallelize_fn)
        return dims

    def _take_place(self, place: Assignment) -> ReplicaContext:
        """Be a replica, and let its peers see it: from here on the lighthouse hears of this trainer."""
        if self.context is None:
            config, context = self.config, place.wait()
            config.dump_folder = context.dump_folder
            if config.fault_tolerance.enable:
                offloaded = config.training.enable_cpu_offload
                self.manager = ReplicaManager(config.fault_tolerance, config.monarch, context, offloaded=offloaded)
                context.leave_quorum = functools.partial(self.manager.shutdown, wait=False)
            self.context = context
            if getattr(self._later_metrics, "enable_wandb", False):
                os.environ.update(wandb_names(context, os.environ))
        return self.context

    def _log_metrics(self, context: ReplicaContext, metrics: Any) -> None:
        """Have TensorBoard and the like log where the replica does, now that it has a place.

        Where they cannot, because the disk is full or there is no network, say, training goes on without them.
        """
        config = self.config
        config.metrics = metrics
        try:
            self.metrics_processor.logger = metrics.build(
                parallel_dims=self.parallel_dims,
                dump_folder=config.dump_folder,
                pp_schedule=config.parallelism.pipeline_parallel_schedule,
                config_dict=config.to_dict(),
            ).logger
        except Exception as error:  # noqa: BLE001 (of whatever library logs)
            why = getattr(error, "strerror", None) or one_line(error)
            context.report(WriteFailed(replica=context.replica, step=0, error=why))

    def _rebound(self, parallelize: Callable[..., torch.nn.Module]) -> Callable[..., torch.nn.Module]:
        """TorchTitan calls this after applying the user's overrides and before it builds the dataloader."""

        def parallelize_and_rebind(model: torch.nn.Module, **kwargs: Any) -> torch.nn.Module:
            model = parallelize(model, **kwargs)
            if upstream.accelerator() != "cuda":
                cpu.use_sum_reductions(model)
            float8_comm.install(model, self.config.float8_comm)
            if self.place is not None and not self._sharded:
                shard_by_replica(self.config, functools.partial(self._take_place, self.place))
                self.config.checkpoint = of_replica(self.config.checkpoint)
                self._sharded = True
            return model

        self._sharded = False
        return parallelize_and_rebind

    def log(self, **values: float) -> None:
        """Add numbers of one's own, at the present step, to the run's events and trackers.

        All ranks may call it; what counts is what the one that reports the loss says. Means over ranks are the
        caller's to take, those over replicas are taken for the trackers.
        """
        self.metrics_processor.logger.log(values, self.step)

    # The loop ------------------------------------------------------------------------------------------------------

    def should_continue_training(self) -> bool:
        """TorchTitan's condition; its first call comes after a checkpoint was loaded and joins the peers."""
        if not self._joined:
            self._joined = True
            if self.step:  # of a checkpoint
                follow_schedules(self.lr_schedulers.schedulers)
            checkpoints = self.checkpointer if isinstance(self.checkpointer, ReplicaCheckpoints) else None
            if self.manager is not None and self.context is not None:
                drawn = checkpoints.resume_data() if checkpoints is not None else 0
                self.membership = Membership(self, self.manager, self.context, drawn)
            if checkpoints is not None:
                checkpoints.join()
            if self.membership is not None:
                self.membership.catch_up()
            self.callbacks.begin()
        return super().should_continue_training() and not self.callbacks.ended

    def _continues(self) -> bool:
        """``should_continue_training()`` of whatever class this is. Who ends early has all others end with it, at the
        next outer step."""
        asked = type(self).should_continue_training
        continues = asked(self)
        if self.membership is None and asked is not MonarchTrainer.should_continue_training:
            continues = on_all_ranks(continues, self.device)  # a clock, say, does not tell them the same
        if continues or self.step >= self.config.training.steps:
            return continues
        if self.membership is not None and self.context is not None:
            self.context.end_requested = True
            return True
        self.config.training.steps = self.step
        self.checkpointer.save(self.step, last_step=True)
        return False

    def batch_generator(self, data_iterable: Iterable[Any]) -> Iterator[Any]:
        """TorchTitan's, which draws a random number for the data's workers that a resumed run must not miss."""
        if isinstance(self.checkpointer, ReplicaCheckpoints):
            data_iterable = self.checkpointer.undrawn(data_iterable)
        if not getattr(self.config.dataloader, "infinite", True):
            data_iterable = LockstepBatches(data_iterable, self.device)
        batches = super().batch_generator(data_iterable)
        return batches if self.context is None else self.context.progress.loading(batches)

    def forward_backward_step(self, **kwargs: Any) -> torch.Tensor:
        """One micro-batch."""
        loss = super().forward_backward_step(**kwargs)
        self._micro_batches += 1
        if self.membership is not None and self._micro_batches == self.gradient_accumulation_steps:
            self.membership.end_backward()
        return loss

    def train_step(self, data_iterator: Any) -> None:
        """One inner step, and the outer step when it completes a window."""
        with self.context.progress.step() if self.context is not None else contextlib.nullcontext():
            try:
                if self.membership is None:
                    super().train_step(data_iterator)
                else:
                    self._member_step(self.membership)
            except DataloaderExhaustedError:
                if self.step == 1:
                    raise
                self._end_before_this_step()
            self._tell_left_out()
        self.callbacks.step()
        if not self._stepped:
            self._stepped = True
            # TorchTitan does this after the step that follows the loaded one, a number that healing changes.
            timeout = timedelta(seconds=self.config.comm.train_timeout_seconds)
            dist_utils.set_pg_timeouts(timeout=timeout, parallel_dims=self.parallel_dims)

    def _member_step(self, membership: Membership) -> None:
        with membership.until_peers_finished():
            trained = False
            while not trained:
                self._micro_batches = 0
                membership.begin_step()
                with contextlib.suppress(StepSuperseded):
                    super().train_step(membership.batches)
                    trained = True
            membership.end_step()

    def _end_before_this_step(self) -> None:
        """The data was not enough for it: the one before was the last, and is saved as such."""
        self.step -= 1
        self.config.training.steps = self.step
        if self.membership is not None:
            self.membership.sync.sync_remaining_fragments()

    def train(self) -> None:
        """Train all steps, then wait for the peers: whoever lags behind can only heal from those who stay."""
        self.should_continue_training = self._continues  # type: ignore[method-assign]
        super().train()
        self.callbacks.call("on_end")
        if self.context is None:
            return
        self._report_finished(self.context)
        with self.context.progress.waiting():
            while (attended := self.context.commands.get()) is not None:
                try:
                    if self.manager is not None and self.manager.help_peer_heal():
                        self._report_finished(self.context)
                finally:
                    attended.set_result(None)

    def _tell_left_out(self, at_end: bool = False) -> None:
        """Have the controller know of rows that are unusable."""
        if (context := self.context) is None:
            return
        for texts in context.texts:
            if not (at_end or texts.left_out.worth_telling()):
                continue
            rows, more = texts.left_out.take()
            if rows:
                why = [texts.why(row) for row in rows[:SHOWN_ROWS]]
                context.report(RowsLeftOut(replica=context.replica, rows=rows, more=more, why=why))

    def _report_finished(self, context: ReplicaContext) -> None:
        self._tell_left_out(at_end=True)
        outer_step, state = 0, ""
        if self.membership is not None:
            outer_step, state = self.membership.manager.current_step(), self.membership.sync.digest()
        context.report(TrainerFinished(**context.ids(), step=self.step, outer_step=outer_step, state=state))

    def close(self) -> None:
        super().close()
        if self.manager is not None:
            self.manager.shutdown(wait=False)


@functools.cache
def monarch_trainer(trainer: type[Trainer], config: type[Trainer.Config]) -> type[MonarchTrainer]:
    """MonarchTrainer over a trainer of TorchTitan's, such as Flux's, that is derived from the core one.

    ``config`` is its configuration's class, or one derived from that.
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
