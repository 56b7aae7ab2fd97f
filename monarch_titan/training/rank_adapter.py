"""Makes a trainer one rank of a replica while its constructor runs: connects it, opens its data and wraps its parts.

``training.assembly`` later builds the rank's loop from these parts.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

import torch

from monarch_titan import upstream
from monarch_titan.control.events import WriteFailed
from monarch_titan.control.in_memory_checkpoint_rules import CopyLost, StateFault
from monarch_titan.errors import one_line
from monarch_titan.installation.stock import is_stock
from monarch_titan.quorum.manager import ReplicaManager, StateIsWrong
from monarch_titan.rank.context import ReplicaAssignment, ReplicaContext
from monarch_titan.rank.global_request import Requests
from monarch_titan.rank.progress import ProgressTracker, TrainingPhase
from monarch_titan.rank.randomness import RandomState, random_state, set_random_state
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import from_all_ranks, on_all_ranks
from monarch_titan.runtime.wandb_variables import ORIGINS
from monarch_titan.titan import bases, installed
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.checks.weight_checks import ONLY_A_PART, left_out, may_change_model
from monarch_titan.titan.contract import BuildShard, TitanOptions, TrainerConfig
from monarch_titan.titan.model.precision import keep_precision
from monarch_titan.titan.model_record import model_record
from monarch_titan.titan.stepping.optimizers import ChangedOptions
from monarch_titan.titan.text.local_text import data_record, input_record
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.batches.batch_feed import BatchFeed
from monarch_titan.training.batches.data_shards import ShardLoaders, first_batch, share_damage
from monarch_titan.training.batches.one_pass import OnePass, with_last_pieces
from monarch_titan.training.batches.validation import Validations
from monarch_titan.training.callback_runner import CallbackLogger, CallbackRunner
from monarch_titan.training.code_checks import MISSED_STEPS, NOT_BUILT, CodeChecks
from monarch_titan.training.loop import TrainLoop
from monarch_titan.training.metrics import StepReporter, wandb_names
from monarch_titan.training.recovery.pinning import pin_slots
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints, early_loads
from monarch_titan.training.saving.rank_layout import RankLayout
from monarch_titan.training.saving.user_classes import for_replica
from monarch_titan.training.user_code import UserCode

logger = logging.getLogger(__name__)


class StepHooks(Protocol):
    """The members of ``training.user_loop.loop_hooks.TrainLoopHooks`` that a rank uses."""

    feed: BatchFeed

    def note_gradients(self) -> None: ...


class RankAdapter(bases.Adapter):
    """One rank of a replica, in quorum with the same rank of the other replicas.

    It builds as much as possible before it needs to know its replica, so a spare is ready when a replica fails.

    Args:
        place: tells this rank which replica it belongs to. None under torchrun, which trains a single replica.
        is_plain: whether the trainer is a *plain trainer*: a subclass of TorchTitan's that is not written for this
            package.
    """

    steps: StepHooks

    def __init__(self, trainer: Any, config: TrainerConfig, place: ReplicaAssignment | None, *, is_plain: bool) -> None:
        super().__init__(trainer, is_plain=is_plain)
        self.place = place
        self.context: ReplicaContext | None = None
        self.manager: ReplicaManager | None = None
        self.loop: TrainLoop | None = None
        """Set when training begins, except under torchrun."""
        self.code = UserCode.of(self, config)
        self.checks = CodeChecks(None, self.code.methods)
        self.is_built = False
        """Whether ``build`` has finished. A plain trainer's constructor may take a warm-up step before that."""
        self.progress = place.progress if place else ProgressTracker(config.monarch.recovery)
        self.randomness = RandomState()
        self.reporter: StepReporter | None = None
        self._opened: list[tuple[Any, ShardLoaders]] = []
        """Each dataloader that was built from the configuration before training, with its builder."""

    @functools.cached_property
    def options(self) -> TitanOptions:
        """TorchTitan's options, as passed to its constructor. A subclass may have changed them before."""
        return installed.titan_options(self.config)

    @functools.cached_property
    def clock(self) -> StepClock:
        def warn() -> None:
            self.checks.warn("train_step", MISSED_STEPS)

        return StepClock(self, self.options, on_skip=None if self.code.is_stock else warn)

    @functools.cached_property
    def requests(self) -> Requests:
        return Requests(self.clock)

    @functools.cached_property
    def one_pass(self) -> OnePass:
        sharing = self.options.tp * self.options.cp * self.options.pp
        # With several shards, the ranks agree on the end only behind the generator, which may count its own epochs.
        may_pad = not (self.shares_shards and self.code.has_generator)
        refuse = self.checks.refuse
        return OnePass(
            self.context, self.clock, self.device, self.step_batches, sharing, may_pad=may_pad, refuse=refuse
        )

    def build(self, construct: Callable[[], None], config: TrainerConfig) -> None:
        """Run the trainer's constructor. For a replica, that calls ``_on_process_group`` and then ``_open_data``."""
        wandb = installed.titan_options(config).wandb
        if self.place is not None:
            self.replica_checkpointer = for_replica  # extends the trainer's checkpointer class
            upstream.on_compilation(self.progress.note_compilation)
            if config.fault_tolerance.enable:
                upstream.disable_nccl_monitor()
                upstream.limit_nccl_connecting(config.fault_tolerance.process_group_timeout_ms / 1000)
        self.recorded_options = recorded(config)
        """The options to store with checkpoints. ``config`` itself changes during training."""
        with self.building(config), contextlib.ExitStack() as stack:
            if self.place is not None:
                stack.callback(early_loads.reset, early_loads.set(lambda checkpoints: self._attach(checkpoints, None)))
            construct()
            # The constructor has not built its dataloader through TorchTitan, so we could not give it a shard. All
            # replicas would read the same data.
            if self.place is not None and not self._opened:
                CodeChecks(self.place.wait(), self.code.methods).refuse("__init__", NOT_BUILT)
        self._complete_record(config)
        keep_precision(self.checkpointer)
        loader = with_last_pieces(getattr(self, "dataloader", None))
        if self.place is None:  # under torchrun
            share_damage(loader, Path(self.config.dump_folder))
        self.replica_checkpoints = self.checkpointer if isinstance(self.checkpointer, ReplicaCheckpoints) else None
        divider = self.manager if config.monarch.shard_validation else None
        self.validations = Validations(self, divider, self.context, self.checks) if self.options.validates else None
        # A stop at step 400 usually sets ``training.steps`` to 400. Code that was written for torchrun, in a trainer or
        # in a checkpointer, would then take that step for the last one, and may publish its model as the final one.
        if not self.code.extends_ours and not (self.code.is_stock and is_stock(type(self.checkpointer))):
            self.clock.hide_stops()
        self.callbacks = CallbackRunner(config.monarch, self.clock, self.trainer)
        if (context := self.context) is not None:
            if self.replica_checkpoints is not None:
                self._attach(self.replica_checkpoints, self.changed_options)
            if config.monarch.tracker.replicas:
                self._start_replica_trackers(context, wandb=wandb)
            if self.reports_loss():
                self.logger = self.reporter = StepReporter(
                    self.logger, context, self._trained_window, lambda: self.loss_tokens, self.validations
                )
        if self.reports_loss():
            self.logger = CallbackLogger(self.logger, self.callbacks, self.progress)
        self.is_built = True

    def _complete_record(self, config: TrainerConfig) -> None:
        """Add the model and the data of the built trainer to what checkpoints record."""
        options = installed.titan_options(config)
        self.recorded_options |= model_record(options.model)
        if isinstance(self.dataloader, LocalTextDataLoader):
            self.recorded_options |= data_record(self.dataloader.texts)
        self.recorded_options |= input_record(options, self.dataloader, self.tokenizer)
        self.changed_options = ChangedOptions(self.optimizers.optimizers, self.recorded_options["optimizer"])

    def _attach(self, checkpoints: ReplicaCheckpoints, changed_options: ChangedOptions | None) -> None:
        assert self.context is not None
        layout = RankLayout.of(self.options)
        self.recorded_options |= layout.record()
        checkpoints.attach_to_replica(
            self.context,
            self.clock,
            changed_options,
            layout,
            reports=self.reports_loss(),
            check_weights=self._check_weights,
            refuse=self.checks.refuse_without_loss,
            request_save=functools.partial(self.requests.ask, saves=True),
        )

    def _trained_window(self, metrics: dict[str, Any]) -> tuple[int, float]:
        tokens, seconds = self.logged_window(metrics)
        return max(0, tokens - self.one_pass.take_unlogged_padding()), seconds

    def _on_process_group(self) -> None:
        """Connect to the lighthouse before the model is built, so that peers wait for a replica that loads its state.

        A replica that heals connects once it can train. Until then, its peers take their outer steps without it.
        """
        assert self.place is not None
        if not self.place.given:  # a spare
            return
        context = self.place.wait()  # returns at once
        if not context.sources.heals:
            self._connect(self.place)

    def _connect(self, place: ReplicaAssignment) -> ReplicaContext:
        """Wait for the assignment to a replica and start the heartbeat to the lighthouse, once."""
        if self.context is None:
            config = self.config
            context = place.wait()
            clock = self.clock
            config.dump_folder = context.dump_folder
            if config.fault_tolerance.enable:
                self.manager = ReplicaManager(
                    config.fault_tolerance,
                    config.monarch,
                    context,
                    at_end=lambda: clock.at_end,
                    offloaded=self.options.offloads,
                    writer=self._open_writer(context),
                )
                context.on_failure.callback(self.manager.shutdown, wait=False)
            self.context = context
            self.checks = CodeChecks(context, self.code.methods)
        return self.context

    def _open_writer(self, context: ReplicaContext) -> SnapshotWriter:
        """Return the writer of this rank's snapshots. If the replica heals, its model is built by now."""
        writer = SnapshotWriter(context, self.config.monarch)
        # Pinning host memory takes about 1 s per GB. If a returning replica did that when it receives its state, the
        # peers would wait for it in their quorum. So it pins now, before the lighthouse knows of it.
        if context.sources.heals and upstream.accelerator() is not None and not self.options.offloads:
            with context.progress.waiting(TrainingPhase.PAUSE):
                # A user's trainer may have another model and optimizer than its configuration says.
                pin_slots(writer, self.config, self.model_parts if self.code.is_stock else [], self.device)
                on_all_ranks(True, self.device)  # rank 0 connects for all ranks
        return writer

    def _open_data(self, build: BuildShard) -> Any:
        """Return the dataloader of the replica's shard. A spare waits here, with its model built."""
        assert self.place is not None
        self._compile_kernels(build, self.place)
        context = self._connect(self.place)
        shards = self.config.monarch.data_shards
        loaders = ShardLoaders(lambda shard: with_last_pieces(build(shard)), self.steps.feed.read, context, shards)
        dataloader = loaders.open(context.replica)
        if self.loop is None:
            self._opened.append((dataloader, loaders))
        return dataloader

    def _compile_kernels(self, build: BuildShard, place: ReplicaAssignment) -> None:
        """Take the slow part of the first step before any peer waits for this replica.

        A user's trainer is not built yet at this point, so its first step stays slow.
        """
        compiles = upstream.accelerator() is not None or self.options.compiled
        if not self.code.is_stock or not (compiles and self.config.fault_tolerance.enable):
            return
        # A replica that has connected is awaited already, so the pass would gain nothing. But a spare may get its
        # assignment while it builds: rank 0 has connected, and rank 1 has not. If each decided alone, rank 1 would wait
        # for ever in the collectives of the pass.
        no_rank_has_connected = on_all_ranks(self.context is None, self.device)
        if not no_rank_has_connected:
            return
        random = random_state()
        began = time.monotonic()
        with place.progress.waiting(TrainingPhase.PAUSE):
            batch = first_batch(build(0), Path(self.config.dump_folder).parent)
            if on_all_ranks(batch is not None, self.device):
                self.warm_up(batch)
        set_random_state(random)
        # A callback registers its hooks on the model only later, and code that is compiled by now would never call
        # them. So torch must trace the model again. That is quick, because the kernels stay in the caches on disk.
        if self.config.monarch.callbacks:
            torch.compiler.reset()
            upstream.on_compilation(place.progress.note_compilation)
        logger.info("The warm-up step compiled the kernels in %.1f s.", time.monotonic() - began)

    def _start_replica_trackers(self, context: ReplicaContext, *, wandb: bool) -> None:
        """Start the replica's TensorBoard and W&B. If they fail, training continues without them."""
        if wandb:
            os.environ.update(wandb_names(context, os.environ))
            for name in ORIGINS:
                os.environ.pop(name, None)
        try:
            self.start_trackers()
        except Exception as error:  # noqa: BLE001 (each tracker's library has its own errors)
            reason = getattr(error, "strerror", None) or one_line(error)
            context.report(WriteFailed(replica=context.replica, step=0, error=reason))

    def _check_weights(self, folder: str) -> None:
        """End the run if loading would drop a trained weight. The controller could not tell for this model."""
        if not may_change_model(self.config):
            return
        own, *others = map(set, from_all_ranks(left_out(self.config, folder, self.model_parts)))
        if dropped := own.intersection(*others):
            self.checks.refuse("the model", f"has no place for {min(dropped)} of {folder!r}: {ONLY_A_PART}")

    def _on_complete_gradients(self) -> None:
        self.steps.note_gradients()

    # The data ---------------------------------------------------------------------------------------------------------

    def open_iterator(self, loader: Any, make: upstream.MakeIterator) -> Iterator[Any]:
        """Create a dataloader's iterator, whose random draw for the workers must not change a resumed run."""
        batches = self.randomness.iterator(make) if self.place else make()
        if self.options.data.infinite:
            return batches
        if self.shares_shards:  # ``FiniteData`` ends each shard
            return self.one_pass.padded(loader, batches)
        return self.one_pass.epoch(loader, batches)

    @property
    def shares_shards(self) -> bool:
        """Whether the run can have several replicas."""
        return self.has_peers and self.config.monarch.data_shards > 1

    @property
    def has_bare_dataloader(self) -> bool:
        """Whether the trainer reads from a dataloader as it was built, so that another one like it can be opened."""
        return any(dataloader is self.dataloader for dataloader, _ in self._opened)

    @property
    def loaders(self) -> ShardLoaders:
        """The builder of that dataloader, or else of the first one that was built."""
        return next((loaders for each, loaders in self._opened if each is self.dataloader), self._opened[0][1])

    # For callbacks, subclasses and the actor --------------------------------------------------------------------------

    @property
    def has_peers(self) -> bool:
        return self.manager is not None

    def log(self, **values: float) -> None:
        """Log custom metrics at the current step."""
        self.logger.log(values, self.step)

    def state_fault(self, error: BaseException) -> StateFault | None:
        """Return the fault of the state that an error of ``train`` shows, if any."""
        cause: BaseException | None = error
        while cause is not None:  # a callback's error is wrapped
            if self.is_divergence(cause):
                return StateFault.DIVERGED
            if self.is_replay_mismatch(cause):
                return StateFault.BAD_HOST
            if isinstance(cause, StateIsWrong) or (self.loop is not None and self.loop.sync.spoils_copies(cause)):
                return StateFault.DIFFERS
            cause = cause.__cause__
        return StateFault.COPY_LOST if isinstance(error, CopyLost) else None

    def close(self) -> None:
        """Stop the heartbeats to the lighthouse."""
        if self.manager is not None:
            self.manager.shutdown(wait=False)
