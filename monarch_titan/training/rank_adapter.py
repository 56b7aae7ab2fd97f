"""All that this package adds to one trainer. Its methods appear in call order.

It builds the objects that own the step (``rank.step_clock``), the state (``rank.state_parts``) and the loop
(``training.loop``). ``training.user_loop.loop_hooks`` passes the calls of the trainer's loop to it.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import torch

from monarch_titan import upstream
from monarch_titan.control.events import WriteFailed
from monarch_titan.control.in_memory_checkpoint_rules import CopyLost, StateFault
from monarch_titan.errors import CallbackFailed, one_line
from monarch_titan.installation.stock import is_stock, is_stock_module, names_in, users_methods
from monarch_titan.quorum.manager import ReplicaManager, StateIsWrong
from monarch_titan.quorum.outliers.meter import StepLoss
from monarch_titan.quorum.replica_sync import NO_TOKENS, StepTokens
from monarch_titan.rank.context import ReplicaAssignment, ReplicaContext
from monarch_titan.rank.progress import ProgressTracker, TimeCategory, TrainingPhase
from monarch_titan.rank.randomness import RandomState, random_state, set_random_state
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StatePart, StateScope, StateTable
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.step_vote import StepVote
from monarch_titan.rank.tensors import from_all_ranks, host_copies, local, on_all_ranks, persistent_buffers
from monarch_titan.runtime.late_sources import LateSources
from monarch_titan.runtime.wandb_variables import ORIGINS
from monarch_titan.titan import bases, installed
from monarch_titan.titan.base_adapter import TITAN_STATES
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.checks.weight_checks import ONLY_A_PART, left_out, may_change_model
from monarch_titan.titan.contract import BuildShard, TitanOptions, TrainerConfig
from monarch_titan.titan.export import CheckpointExport
from monarch_titan.titan.model.precision import keep_precision
from monarch_titan.titan.model_record import model_record
from monarch_titan.titan.stepping.optimizers import ChangedOptions
from monarch_titan.titan.text.local_text import data_record, input_record
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.assembly import TrainerComponents, build_loop
from monarch_titan.training.batches.batch_feed import BatchFeed
from monarch_titan.training.batches.data_shards import ShardLoaders, first_batch, share_damage
from monarch_titan.training.batches.one_pass import OnePass, with_last_pieces
from monarch_titan.training.batches.replica_data import TrainStep
from monarch_titan.training.batches.validation import ValidationOutcomes, divide_validation
from monarch_titan.training.callbacks import CallbackLogger, CallbackRunner, overriding
from monarch_titan.training.code_checks import (
    LATE_STATE,
    LATE_WEIGHTS,
    MISSED_STEPS,
    NO_LOSS,
    NOT_BUILT,
    OTHER_CHECKPOINTER,
    OWN_WRITER,
    WRAPPED,
    CodeChecks,
)
from monarch_titan.training.loop import TrainLoop
from monarch_titan.training.metrics import StepReporter, wandb_names
from monarch_titan.training.recovery.freezing import Freezing
from monarch_titan.training.recovery.pinning import pin_slots
from monarch_titan.training.recovery.registered_states import RegisteredStates
from monarch_titan.training.recovery.trainer_state import trainer_parts
from monarch_titan.training.recovery.window_start import WindowStart
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints, early_loads
from monarch_titan.training.saving.rank_layout import RankLayout
from monarch_titan.training.saving.save import REPLICA
from monarch_titan.training.saving.user_classes import for_replica, unused_methods

logger = logging.getLogger(__name__)

STEP_METHODS = {"train", "train_step", "forward_backward_step", "forward_backward"}
"""A user's version of these may change the weights before the optimizer does."""


class StepHooks(Protocol):
    """What a rank needs of ``training.user_loop.loop_hooks.TrainLoopHooks``, which calls it."""

    feed: BatchFeed

    def parts(self) -> list[StatePart]: ...

    def note_gradients(self) -> None: ...


class RankAdapter(bases.Adapter):
    """One rank of a replica, in quorum with the same rank of the other replicas.

    It builds as much as possible before it needs to know its replica, so a spare is ready when a replica fails.

    Args:
        place: tells this rank which replica it belongs to. None under torchrun, which trains a single replica.
        is_plain: whether the trainer is a *plain trainer*: a subclass of TorchTitan's that is not written for this
            package.
        extends_ours: whether it is a subclass that is written for this package.
    """

    steps: StepHooks

    def __init__(
        self,
        trainer: Any,
        config: TrainerConfig,
        place: ReplicaAssignment | None,
        *,
        is_plain: bool,
        extends_ours: bool,
    ) -> None:
        super().__init__(trainer, is_plain=is_plain)
        self._extends_ours = extends_ours
        self.place = place
        self.context: ReplicaContext | None = None
        self.manager: ReplicaManager | None = None
        self.loop: TrainLoop | None = None
        self.methods = self.users_methods()
        """The trainer's methods that the user has written, by name."""
        self.plain_methods = _users_methods_below_ours(type(trainer))
        self.is_stock = not (is_plain or self.methods or "build" in users_methods(type(config)))
        """Whether the trainer is exactly the code that this package is tested with. Only that gets shortcuts."""
        self.checks = CodeChecks(None, self.methods)
        self.is_built = False
        """Whether ``build`` has finished. A plain trainer's constructor may take a warm-up step before that."""
        self.stepped = False
        self.has_stale_batch = False
        """Whether a user's loop has drawn the batch of the next step before this replica had its peers' position."""
        self.followed_dataloader: Any = None
        """The dataloader whose position the loop keeps."""
        self.progress = place.progress if place else ProgressTracker(config.monarch.recovery)
        self.randomness = RandomState()
        self._user_states = RegisteredStates({})
        self._save_vote: StepVote | None = None
        self._opened: list[tuple[Any, ShardLoaders]] = []
        """Each dataloader that was built from the configuration before training, with its builder."""
        self._reporter: StepReporter | None = None
        self._missed_logs = 0
        self._is_set_up = False
        self._has_begun = False

    @functools.cached_property
    def options(self) -> TitanOptions:
        """TorchTitan's options, as passed to its constructor. A subclass may have changed them before."""
        return installed.titan_options(self.config)

    @functools.cached_property
    def clock(self) -> StepClock:
        def warn() -> None:
            self.checks.warn("train_step", MISSED_STEPS)

        return StepClock(self, self.options, on_skip=None if self.is_stock else warn, before_skip=self._before_skip)

    @functools.cached_property
    def one_pass(self) -> OnePass:
        sharing = self.options.tp * self.options.cp * self.options.pp
        # With several shards, the ranks agree on the end only behind the generator, which may count its own epochs.
        may_pad = not (self.shares_shards and self.has_users_generator)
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
        with self._recording(config), self.building(config), contextlib.ExitStack() as stack:
            if self.place is not None:
                stack.callback(early_loads.reset, early_loads.set(lambda checkpoints: self._attach(checkpoints, None)))
            construct()
            # The constructor has not built its dataloader through TorchTitan, so we could not give it a shard. All
            # replicas would read the same data.
            if self.place is not None and not self._opened:
                CodeChecks(self.place.wait(), self.methods).refuse("__init__", NOT_BUILT)
        keep_precision(self.checkpointer)
        loader = with_last_pieces(getattr(self, "dataloader", None))
        if self.place is None:  # under torchrun
            share_damage(loader, Path(self.config.dump_folder))
        options = self.options
        self.replica_checkpoints = self.checkpointer if isinstance(self.checkpointer, ReplicaCheckpoints) else None
        validation_manager = self.manager if config.monarch.shard_validation else None
        validation_tokens = None
        self._validations = ValidationOutcomes(
            self.context, self.refuse, reports=self.reports_loss(), is_share=validation_manager is not None
        )
        if options.validates:
            validation_tokens = divide_validation(self, options, validation_manager, self.device, self._validations)
        # A stop at step 400 usually sets ``training.steps`` to 400. Code that was written for torchrun, in a trainer or
        # in a checkpointer, would then take that step for the last one, and may publish its model as the final one.
        if not self._extends_ours and not (self.is_stock and is_stock(type(self.checkpointer))):
            self.clock.hide_stops()
        self.callbacks = CallbackRunner(config.monarch, self.clock, self.trainer, self._after_untrained_step)
        if (context := self.context) is not None:
            if isinstance(self.checkpointer, ReplicaCheckpoints):
                self._attach(self.checkpointer, self.changed_options)
            if config.monarch.tracker.replicas:
                self._start_replica_trackers(context, wandb=wandb)
            if self.reports_loss():
                self.logger = self._reporter = StepReporter(
                    self.logger, context, self._trained_window, lambda: self.loss_tokens, validation_tokens
                )
        if self.reports_loss():
            self.logger = CallbackLogger(self.logger, self.callbacks, self.progress)
        self.is_built = True

    @contextlib.contextmanager
    def _recording(self, config: TrainerConfig) -> Generator[None]:
        """Gather what checkpoints record, before and after the trainer's constructor."""
        self.recorded_options = recorded(config)
        """The options to store with checkpoints. ``config`` itself changes during training."""
        yield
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
            refuse=self.refuse,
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
            self.checks = CodeChecks(context, self.methods)
        return self.context

    def _open_writer(self, context: ReplicaContext) -> SnapshotWriter:
        """Return the writer of this rank's snapshots. If the replica heals, its model is built by now."""
        writer = SnapshotWriter(context, self.config.monarch)
        # Pinning host memory takes about 1 s per GB. If a returning replica did that when it receives its state, the
        # peers would wait for it in their quorum. So it pins now, before the lighthouse knows of it.
        if context.sources.heals and upstream.accelerator() is not None and not self.options.offloads:
            with context.progress.waiting(TrainingPhase.PAUSE):
                # A user's trainer may have another model and optimizer than its configuration says.
                pin_slots(writer, self.config, self.model_parts if self.is_stock else [], self.device)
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
        if not self._has_begun:
            self._opened.append((dataloader, loaders))
        return dataloader

    def _compile_kernels(self, build: BuildShard, place: ReplicaAssignment) -> None:
        """Take the slow part of the first step before any peer waits for this replica.

        A user's trainer is not built yet at this point, so its first step stays slow.
        """
        compiles = upstream.accelerator() is not None or self.options.compiled
        if not self.is_stock or not (compiles and self.config.fault_tolerance.enable):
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

    # The loop --------------------------------------------------------------------------------------------------------

    def set_up_callbacks(self) -> None:
        """Call ``on_setup``, once. The trainer is built, and its loop has not loaded anything yet."""
        if self._is_set_up:
            return
        self._is_set_up = True
        added = self.callbacks.set_up(self.registered_states)
        if self.replica_checkpoints is not None:
            self.replica_checkpoints.allow_missing(added)

    def begin_training(self) -> None:
        """Build the loop and recover the state, once. The trainer has loaded its weights by now."""
        if self._has_begun:
            return
        self._has_begun = True
        self.set_up_callbacks()  # if a user's code takes steps without calling train
        clock = self.clock
        has_not_loaded = self._check_components()
        self.follow_schedules()
        record = self.config.torchtitan.start.record
        clock.start(
            0 if record is None else record.schedule_start,
            makes_up=self.has_peers and self.config.monarch.missed_steps == "make_up",
            may_repeat_numbers=self.is_stock and not self.callbacks.overrides("on_step"),
        )
        if (context := self.context) is None:
            self.callbacks.start(0, contextlib.nullcontext)
            self.callbacks.begin()
            return
        self._configured_accumulation = self.gradient_accumulation_steps
        self._full_tokens = self.full_step_tokens()
        if self.options.checkpoints:
            self._save_vote = StepVote(upstream.replica_store(), context.rank)
        self._user_states = RegisteredStates(
            self.registered_states(), (*TITAN_STATES, *self.other_tensor_states(), REPLICA)
        )
        self._freezing = Freezing(self.model_parts, self.optimizers, self.callbacks.configured)
        loop = self.loop = build_loop(self.config, context, self.manager, clock, self._components())
        loop.sync.note_share(self.config.torchtitan.start.step_share)
        self.followed_dataloader = self.dataloader
        self.steps.feed.follow(loop.data.shared_batches)
        # A slow replica trains steps 1 to 8 of each 20, and skips the rest. With a ``metrics.log_freq`` of 10 it would
        # never log, and the run would show no loss for it.
        if loop.pace.may_cut:
            should_log = self.metrics_processor.should_log
            self.metrics_processor.should_log = lambda step: should_log(step) or loop.pace.is_slow
        # After a dropped or a repeated window, the clock is back at step 100, which has been validated. TorchTitan
        # would do that again.
        if self.options.validates:
            is_due = self.validator.should_validate
            self.validator.should_validate = lambda step: not clock.has_passed_step and is_due(step)
        if self.replica_checkpoints is not None:
            self._user_states.restored |= self.replica_checkpoints.restored_states()
        self.callbacks.start(
            loop.sync.outer_step if self.has_peers else self._outer_step or 0, loop.sync.edits.watching
        )
        loop.recover()
        if has_not_loaded and self.replica_checkpoints is not None:
            self._expect_late_load(self.replica_checkpoints, loop)
        # The run is ending, and this replica was restarted only to turn its copy into a checkpoint. A callback may be
        # what has failed. If it ran first, it would fail again, and the steps since the last checkpoint would be lost.
        if context.saves_only:
            self.save_checkpoint()
        self._begin_callbacks()
        self._follow_window(begins=not (context.attempt and context.sources.heals))
        self.callbacks.follow(self._outer_step)
        self._restore_late_states(last_chance=False)  # those that on_heal or on_outer_step has registered
        # TorchTitan's loop saves only after a step. But the recovery may have ended the run, or may have included the
        # outer step of step 100, after which the peers save. This replica's part of that checkpoint would be missing.
        # The save follows the callbacks, as in the peers: an earlier one would lack that outer step's update of a
        # moving average.
        if not context.saves_only and loop.sync.window and (clock.committed or clock.interrupted):
            self.save_checkpoint()
        # The seed depends on the step, which is unknown before healing. Such a replica uses its attempt instead,
        # negated so that it differs from the steps.
        seed_step = -context.attempt if loop.sync.needs_peer_state else self.step
        self.randomness.begin(context.replica, seed_step)
        loop.sync.edits.watch(bool(self.methods))  # a user's trainer may edit the weights at any time

    def _begin_callbacks(self) -> None:
        with self._freezing.kept():
            self.callbacks.begin(self._user_states.keeping)
        self._restore_late_states(last_chance=False)

    def _before_skip(self) -> None:
        """Run the callbacks at a step number that this replica leaves, as its peers have done after that step."""
        if self.config.monarch.callbacks:
            with self.progress.waiting(TrainingPhase.PAUSE, TimeCategory.USER_CODE):
                self._begin_callbacks()  # a replica that has just returned catches up before its first step
                self.callbacks.follow_step()

    def _after_untrained_step(self, error: str) -> None:
        """If a callback cannot do without a forward pass, take the state of a peer that has trained the step.

        Raises CallbackFailed if no outer step can bring that state. The replica then restarts, as after any exception.
        """
        loop = self.loop
        if loop is None or self.manager is None or not (error := max(from_all_ranks(error))) or self.manager.discarded:
            return
        loop.pace.stop_cutting()
        # Only a replica that has just healed in an outer step knows that a peer has trained that step. It takes the
        # state again in the next one, after a forward pass of its own.
        clock = self.clock
        has_better_peer = not clock.committed or (loop.sync.healed and not clock.at_end)
        if not has_better_peer or clock.went_back or not loop.sync.window:
            raise CallbackFailed(f"{error} in a step without a forward pass, such as one that a replica skips")
        logger.info("%s in step %d, which this replica skips: it will take a peer's state", error, self.step)
        self.manager.discard_state()

    def refuse(self, method: str, text: str) -> None:
        """End the run because of a user's method: at once in its first step, and later after saving its work."""
        (self.checks.refuse_after_saving if self.stepped else self.checks.refuse)(method, text)

    def _check_components(self) -> bool:
        """Refuse a checkpointer whose methods would not run. Returns whether the loop has not loaded yet."""
        if self.context is None or not self.options.checkpoints:
            return False
        if self.replica_checkpoints is None:
            self.checks.refuse("__init__", OTHER_CHECKPOINTER)
        for method in unused_methods(self.replica_checkpoints):
            self.checks.refuse(method, OWN_WRITER)
        return self.replica_checkpoints.load_if_skipped()

    def _check_weights(self, folder: str) -> None:
        """End the run if loading would drop a trained weight. The controller could not tell for this model."""
        if not may_change_model(self.config):
            return
        own, *others = map(set, from_all_ranks(left_out(self.config, folder, self.model_parts)))
        if dropped := own.intersection(*others):
            self.checks.refuse("the model", f"has no place for {min(dropped)} of {folder!r}: {ONLY_A_PART}")

    def _expect_late_load(self, checkpoints: ReplicaCheckpoints, loop: TrainLoop) -> None:
        """Let a ``load`` between now and the first step act as under torchrun: set the initial weights, or the data."""

        def take_initial_weights() -> None:
            if checkpoints.load_initial_weights():
                loop.sync.start_from_parameters()
                if self.callbacks.overrides("on_begin"):
                    self.checks.refuse("train", LATE_WEIGHTS)

        # A user's loop may draw a batch before it loads, and the state is recovered by then. In a run that continues,
        # torchrun's load would take that batch back, and so must ours, or it is lost. In a new run, the load brings the
        # initial weights: without them, a fine-tuning would train from random ones.
        checkpoints.expect_late_load(loop.data.bookmark() if self.step else take_initial_weights)

    def _trainer_parts(self) -> list[StatePart]:
        moving_averages = RegisteredStates(self.other_tensor_states()).part("averages")
        return [
            *trainer_parts(self.model_parts, self.optimizers, self.lr_schedulers, self.train_state()),
            replace(moving_averages, needs_all_ranks=lambda: False),
            self._user_states.part("registered"),
        ]

    def keep_state(self) -> Callable[[], None]:
        """Copy what a user's code may change to host memory, and return the function that puts it back."""
        table = StateTable(self._trainer_parts())
        return functools.partial(table.load, StateScope.QUORUM, host_copies(table.save(StateScope.QUORUM)))

    @contextlib.contextmanager
    def keeping_buffers(self) -> Generator[None]:
        """Undo what the passes of a block do to the model's buffers, such as the biases of its routers."""
        buffers = [local(each) for model in self.model_parts for each in persistent_buffers(model)]
        before = [each.clone() for each in buffers]
        yield
        for buffer, value in zip(buffers, before, strict=True):
            buffer.copy_(value)

    def _components(self) -> TrainerComponents:
        # A user's trainer may build several dataloaders, or wrap ours in its own. We can open a peer's shard only with
        # a bare dataloader, whose batches may differ from the wrapper's. So a replica with a wrapper takes over no
        # shard, unless the data is finite: that run could not end otherwise.
        _, loaders = self._opened_in_use or self._opened[0]
        if not self.has_bare_dataloader and self.shares_shards and not self.options.data.infinite:
            self.checks.refuse("self.dataloader", WRAPPED)
        parts = [
            *self._trainer_parts(),
            *self.clock.parts(),
            *self.steps.parts(),
            *self.callbacks.parts(),
            *self._window_start.parts(),
            *self.randomness.parts(),
            *self._freezing.parts(),
            *(self._validations.parts() if self.options.validates else []),
        ]
        return TrainerComponents(
            parts=parts,
            model_parts=self.model_parts,
            optimizers=self.optimizers,
            dataloader=self.dataloader,
            loaders=loaders,
            one_pass=self.one_pass,
            takes_over_shards=self.has_bare_dataloader,
            step_batches=self.step_batches(),
            loading_times=self.metrics_processor.data_loading_times,
            checkpoints=self.replica_checkpoints,
            recorded_options=self.recorded_options,
            exporter=lambda step, folder: CheckpointExport.at_end(self.config, step, folder, self.tokenizer),
            device=self.device,
            has_user_code=self.has_user_code,
            may_edit_weights=bool(self.methods or self.config.monarch.callbacks),
            has_further_state=lambda: bool(
                self.other_tensor_states() or self._user_states.names() or self._state_holders()
            ),
            runs_empty_steps="train_step" in self.plain_methods or self.callbacks.overrides("on_step"),
        )

    @property
    def shares_shards(self) -> bool:
        return self.has_peers and self.config.monarch.data_shards > 1

    @property
    def has_bare_dataloader(self) -> bool:
        """Whether the trainer reads from a dataloader as it was built, so that another one like it can be opened."""
        return self._opened_in_use is not None

    @property
    def _opened_in_use(self) -> tuple[Any, ShardLoaders] | None:
        return next((each for each in self._opened if each[0] is self.dataloader), None)

    @property
    def has_users_generator(self) -> bool:
        return not self.methods.keys().isdisjoint(self.generator_names())

    @property
    def users_classes(self) -> list[type]:
        """The user's classes among those of the trainer, and of its engine."""
        trainer = type(self.trainer)
        classes = (*trainer.__mro__, *getattr(trainer, "engine_cls", object).__mro__)
        return [each for each in classes if not is_stock_module(each.__module__)]

    @property
    def has_users_state(self) -> bool:
        """Whether the state may have anything that a user's code has added."""
        has_own_container = not is_stock(type(self.optimizers))
        return bool(
            "state_dict" in self.methods
            or self._user_states.names()
            or overriding(self.config.monarch.callbacks, "state_dict")
            or has_own_container
        )

    def _restore_late_states(self, *, last_chance: bool) -> None:
        """Restore the objects that were registered with the checkpointer after the state was loaded."""
        names = self._user_states.adopt(last_chance=last_chance)
        # An object that appears after the first step keeps its values: the checkpoint's are out of date.
        if names and not self.stepped and self.replica_checkpoints is not None:
            self.replica_checkpoints.load_late_states(names)

    def continues(self, *, wanted: bool) -> bool:
        """Do the work between two steps, and return whether another follows. All ranks get the same result.

        Args:
            wanted: the result of this trainer's own ``should_continue_training``.
        """
        self.check_last_step(is_last=self.clock.at_end)
        # If stops are hidden, ``training.steps`` keeps its value, so even TorchTitan's method would train on.
        wanted = wanted and not (self.clock.interrupted and self.clock.at_end)
        if self.stepped and self.replica_checkpoints is not None:
            self.replica_checkpoints.save_if_skipped()
        # A user's method may look at the time, and say no in rank 0 only. Rank 1 would then wait for ever in the next
        # step's collectives. With peers, the answer travels in the next outer step, which merges it over the ranks.
        if "should_continue_training" in self.methods and not self.has_peers:
            wanted = on_all_ranks(wanted, self.device)
        if self.loop is not None:
            wanted = self.loop.continues(wanted=wanted, stepped=self.stepped)
        # A user's method ends training before ``training.steps``. TorchTitan has not saved this step as the last one,
        # so the steps since the last regular checkpoint would be lost.
        if not (wanted or self.clock.at_end):
            self.clock.end_here(interrupted=False)
            self.callbacks.follow(self._outer_step)
            self.save_checkpoint()
        return wanted

    def open_iterator(self, loader: Any, make: upstream.MakeIterator) -> Iterator[Any]:
        """Create a dataloader's iterator, whose random draw for the workers must not change a resumed run."""
        batches = self.randomness.iterator(make) if self.place else make()
        if self.options.data.infinite:
            return batches
        if self.shares_shards:  # ``FiniteData`` ends each shard
            return self.one_pass.padded(loader, batches)
        return self.one_pass.epoch(loader, batches)

    def take_step(self, train_step: TrainStep) -> None:
        """Take one inner step, and the outer step if it completes a window."""
        clock = self.clock
        loop = self.loop
        inner_step = functools.partial(self._inner_step, train_step)
        if loop is not None:
            loop.step(inner_step, self.steps.feed.own, self._overridable("must_save_now"))
            if loop.context.idle:
                self.one_pass.report_step(is_idle=True)
        else:
            with clock.until_data_ends(bases.Trainer.DataExhausted):
                inner_step(self.steps.feed.own)
        if self.replica_checkpoints is not None:
            self.replica_checkpoints.expect_save()
        self.has_stale_batch = False
        self._follow_window()
        if self.config.monarch.callbacks:
            self.callbacks.follow(self._outer_step)
        if not self.stepped:
            self._check_first_step()
        self._restore_late_states(last_chance=True)
        if self.config.monarch.callbacks and not self.has_peers:  # no outer step would apply their request
            request = clock.submit()
            clock.apply(request.on_all_ranks(self.device))
            self.callbacks.follow(self._outer_step)  # the request may have made this step the last
        if not self.stepped:
            self.stepped = True
            LateSources.trains_since = time.time()
            # TorchTitan recognizes its first step by the number, so it would miss that step after healing.
            self.use_training_timeouts()

    @property
    def _outer_step(self) -> int | None:
        """The number of the outer step that has followed the last step, or that would have with peers. Else None."""
        clock = self.clock
        if self.loop is not None and self.has_peers:
            return self.loop.sync.outer_step if clock.committed else None
        windows, steps = divmod(clock.step, self.config.fault_tolerance.interval)
        if steps == 0:
            return windows
        return windows + 1 if clock.at_end and not clock.interrupted else None

    @functools.cached_property
    def _window_start(self) -> WindowStart:
        return WindowStart(self._state_holders(), others=("step", "ntokens_seen"))

    def _state_holders(self) -> dict[str, Any]:
        """Return the user's objects that have a ``state_dict``, by name."""
        return self.callbacks.with_state() | ({"": self.train_state()} if "state_dict" in self.methods else {})

    def _follow_window(self, *, begins: bool = False) -> None:
        """Keep the user's state of an outer step, before the hooks that follow it, or return to that state."""
        clock = self.clock
        if self.loop is None or not self.loop.sync.edits.are_possible:
            return
        if clock.went_back and clock.lost_edits:
            self._window_start.restore()
        elif clock.committed or begins:
            self._window_start.note()

    def _check_first_step(self) -> None:
        """Refuse a user's code that would lose a part of its work, before the run has any."""
        if self.context is None or self.context.attempt:
            return
        if late := self._user_states.new_names():
            self.checks.refuse(
                "train_step" if "train_step" in self.methods else "a callback", LATE_STATE.format(late[0])
            )
        for method, successor in self.unused_methods().items():
            # A project for several releases has both methods, or calls the old one itself.
            has_successor = successor.partition(" of ")[0] in self.methods.keys() - {method}
            if not has_successor and method not in names_in(*self.users_classes):
                self.checks.refuse(method, f"is never called by {installed.release()}: override {successor} instead")

    @contextlib.contextmanager
    def _share_of_batch(self) -> Generator[None]:
        """Accumulate this replica's share of a fixed global batch. Between steps, a user's code sees its own value."""
        assert self.manager is not None
        configured = self._configured_accumulation = self.gradient_accumulation_steps
        own = share(configured * self.config.monarch.num_replicas, *self.manager.rank_and_size)
        self.gradient_accumulation_steps = own
        if self.loop is not None:
            self.loop.sync.note_share(self.config.torchtitan.start.step_share * own / configured)
        try:
            yield
        finally:
            if self.gradient_accumulation_steps == own:  # or a user's step has set it for the next one
                self.gradient_accumulation_steps = configured

    def _inner_step(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        is_fixed = self.config.monarch.global_batch == "fixed" and self.manager is not None
        with self._share_of_batch() if is_fixed else contextlib.nullcontext():
            self._passes_and_update(train_step, batches)

    def _passes_and_update(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        self.begin_passes()
        if self.config.monarch.callbacks:
            self.callbacks.note_passes()
        if self.loop is not None:
            self.loop.sync.begin_passes(self._step_tokens)
        with contextlib.nullcontext() if self.options.data.infinite else self._step_of_one_pass():
            train_step(batches)
        if self._reporter is not None and not self._reporter.has_logged and self.step % self.options.log_interval == 0:
            self._missed_logs += 1
            if self._missed_logs > 1:  # a user's loop may log after the step
                self.checks.warn("train_step", NO_LOSS)

    @contextlib.contextmanager
    def _step_of_one_pass(self) -> Generator[None]:
        shard, batches = self.loop.data.next_batches(1) if self.loop else (0, range(0))
        try:
            with self.one_pass.step(self.dataloader, shard, batches.start), self.ignoring_idle_ranks():
                yield
        except bases.Trainer.DataExhausted:
            if self.loop is not None:
                self.loop.data.note_end()
            raise

    def _on_complete_gradients(self) -> None:
        self.steps.note_gradients()

    def prepare_update(self) -> None:
        """Measure or average the complete gradients of a step."""
        assert self.loop is not None
        self.one_pass.report_step(is_idle=self.loop.context.idle)
        syncs_frozen = self.config.fault_tolerance.sync_frozen_parameters
        if self.has_peers and (reason := self._freezing.refusal(syncs_frozen=syncs_frozen)):
            self.refuse("your code", reason)
        # A user's step may have changed the state by now, and so may any hook of a registered object.
        overrides_step = any(name in self.methods for name in STEP_METHODS)
        may_have_changed = overrides_step or bool(self._user_states.names())
        loss = StepLoss(self.loss_share(), self.loss_tokens)
        self.loop.after_backward(self._step_tokens(), loss, state_is_unchanged=not may_have_changed)

    def _step_tokens(self) -> StepTokens:
        if self.has_stale_batch or (self.context is not None and self.context.idle):
            return NO_TOKENS
        if self.loss_tokens is not None:
            return StepTokens(self.loss_tokens, self._full_tokens)
        # Members accumulate different numbers of micro-batches, such as 3 and 2. With equal weights, a sample of the
        # second would count more.
        if self.config.monarch.global_batch == "fixed":
            return StepTokens(self.gradient_accumulation_steps, self._configured_accumulation)
        return StepTokens(1, 1)

    def save_checkpoint(self) -> None:
        """Save a checkpoint if one is due. This is for the places where TorchTitan's loop does not save."""
        if self.checkpointer is not None:
            self.checkpointer.save(self.step, last_step=self.step == self.clock.last_step)

    def wait_for_checkpoint(self, seconds: float | None = None) -> None:
        if self.replica_checkpoints is not None:
            ReplicaCheckpoints.maybe_wait_for_saving(self.replica_checkpoints, seconds)

    # For callbacks, subclasses and the actor --------------------------------------------------------------------------

    @property
    def membership(self) -> TrainLoop | None:
        """The loop of a replica that takes outer steps with TorchFT, once training has begun."""
        return self.loop if self.has_peers else None

    @property
    def has_peers(self) -> bool:
        return self.manager is not None

    @property
    def end_was_forced(self) -> bool:
        """Whether an order or a lack of replicas has ended training before its last step."""
        return self.clock.interrupted

    @end_was_forced.setter
    def end_was_forced(self, interrupted: bool) -> None:
        self.clock.end_at(self.clock.last_step, interrupted=interrupted)

    @property
    def has_user_code(self) -> bool:
        """Whether a user's trainer, callback, optimizer or validator may read or change the state after a step."""
        parts = [self.optimizers, *self.optimizers.optimizers, *([self.validator] if self.options.validates else [])]
        is_all_stock = self.is_stock and all(is_stock(type(each)) for each in parts)
        return not is_all_stock or bool(self.config.monarch.callbacks)

    def _overridable(self, method: str) -> Any:
        """Return a method of this class, or the version that a subclass of MonarchTrainer has."""
        return getattr(self.trainer if method in self.methods and not self.is_plain else self, method)

    def log_for_callback(self, **values: float) -> None:
        """Log the metrics of a callback."""
        self._overridable("log")(**values)

    def must_save_now(self) -> bool:
        """Return whether a checkpoint is requested after this step. All ranks call this and get the same answer."""
        vote = self._save_vote
        context = self.context
        return bool(vote and context and vote.decide(context.save_now))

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


def _users_methods_below_ours(trainer: type) -> set[str]:
    """Return the names of the user's methods that run inside MonarchTrainer's, through its calls of ``super``.

    A subclass of MonarchTrainer comes before it in the order of the classes, so its ``train_step`` calls ours. In three
    cases a user's method comes after it, and our ``train_step`` calls theirs: a subclass of TorchTitan's trainer that
    we have combined with MonarchTrainer, an edited copy of TorchTitan, and a patch of TorchTitan's class.
    """
    classes = trainer.__mro__
    below_ours = classes[classes.index(bases.Trainer) + 1 :]
    return {name for base in below_ours for name in users_methods(base)}


def share(micro_batches: int, rank: int, members: int) -> int:
    """Return one quorum member's share of a step's micro-batches, at least 1."""
    each, remainder = divmod(micro_batches, members)
    return each + 1 if rank < remainder else max(1, each)
