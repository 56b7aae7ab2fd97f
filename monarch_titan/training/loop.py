"""The steps of one rank. ``TrainLoop.step`` is one step, from its beginning to the callbacks after its outer step.

TorchTitan's ``train`` remains the outer loop. Through ``user_loop.loop_hooks``, it calls ``begin`` once, and then
``continues`` and ``step`` in turn. After a step, it saves and validates if that is due.

A step has this order:

    1. TorchTitan's ``train_step`` runs the passes. ``TrainLoop.after_backward`` measures the gradients or averages
       them, and waits for a snapshot that still reads the parameters. The inner optimizer takes its step.
    2. The step is counted in the window. A replica that has returned late, or is slow, skips steps.
    3. The controller's order to save or to end makes this step the last of its window, unless the window's exchange
       has started. A callback's request waits for the window's regular end.
    4. If the window is over, the rank reports its times and takes the outer step, which may make up for missed steps.
    5. The callbacks run.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace
from typing import Any

from monarch_titan import upstream
from monarch_titan.errors import CallbackFailed
from monarch_titan.quorum.manager import PeersFinished, ReplicaManager, TooFewReplicas
from monarch_titan.quorum.outliers.meter import StepLoss
from monarch_titan.quorum.replica_sync import NO_TOKENS, ReplicaSync, StepTokens, SyncResult
from monarch_titan.quorum.window_timer import WindowTimer
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.global_request import GlobalRequest, Requests
from monarch_titan.rank.missed_steps import MakeUpSteps
from monarch_titan.rank.progress import TimeCategory, TrainingPhase
from monarch_titan.rank.randomness import RandomState
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.step_vote import StepVote
from monarch_titan.rank.tensors import from_all_ranks, mark_stream, on_all_ranks, wait_for_stream
from monarch_titan.snapshots.host_memory import return_free_memory
from monarch_titan.synchronous.gradients import NoGradients, StepSuperseded
from monarch_titan.titan import bases
from monarch_titan.training.batches.one_pass import OnePass
from monarch_titan.training.batches.replica_data import ReplicaData, TrainStep
from monarch_titan.training.batches.step_size import StepSize
from monarch_titan.training.callback_runner import CallbackRunner
from monarch_titan.training.code_checks import LATE_STATE, LATE_WEIGHTS, CodeChecks
from monarch_titan.training.loop_reports import LoopReports
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.recovery.recovery import StateRecovery
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints
from monarch_titan.training.user_code import UserCode
from monarch_titan.training.user_state import UserState

logger = logging.getLogger(__name__)

STEP_METHODS = {"train", "train_step", "forward_backward_step", "forward_backward"}
"""A user's version of these may change the weights before the optimizer does."""


@dataclass(kw_only=True)
class BaseLoop:
    """The part of a loop that needs no controller. Under torchrun, it is the whole loop."""

    adapter: bases.Adapter
    code: UserCode
    clock: StepClock
    requests: Requests
    callbacks: CallbackRunner
    one_pass: OnePass
    has_peers: bool
    is_infinite: bool
    """Whether the data never ends."""
    stepped: bool = False
    """Whether this process has taken a step."""

    def begin(self) -> None:
        """Prepare the first step. The trainer has loaded its weights by now."""
        self.callbacks.begin()

    def continues(self, *, wanted: bool) -> bool:
        """Return on all ranks whether another step follows. ``wanted`` is this trainer's own answer."""
        clock = self.clock
        self.adapter.check_last_step(is_last=clock.at_end)
        # If stops are hidden, ``training.steps`` keeps its value, so even TorchTitan's method would train on.
        wanted = wanted and not (clock.interrupted and clock.at_end)
        # A user's method may look at the time, and say no in rank 0 only. Rank 1 would then wait for ever in the next
        # step's collectives. With peers, the answer travels in the next outer step, which merges it over the ranks.
        if "should_continue_training" in self.code.methods and not self.has_peers:
            wanted = on_all_ranks(wanted, self.adapter.device)
        wanted = self._between_steps(wanted=wanted)
        # A user's method ends training before ``training.steps``. TorchTitan has not saved this step as the last one,
        # so the steps since the last regular checkpoint would be lost.
        if not (wanted or clock.at_end):
            clock.end_here(interrupted=False)
            if self.stepped:
                self.callbacks.follow(self._outer_step)
            self.save_checkpoint()
        return wanted

    def _between_steps(self, *, wanted: bool) -> bool:
        return wanted

    def step(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        """Take a step, which the counter already includes."""
        with self.clock.until_data_ends(bases.Trainer.DataExhausted), self._passes():
            train_step(batches)
        self._run_callbacks()
        self.stepped = True

    @contextlib.contextmanager
    def _passes(self, shard: int = 0, first_batch: int = 0) -> Generator[None]:
        adapter = self.adapter
        adapter.begin_passes()
        self.callbacks.note_passes()
        if self.is_infinite:
            yield
            return
        with self.one_pass.step(adapter.dataloader, shard, first_batch), adapter.ignoring_idle_ranks():
            yield

    def _run_callbacks(self) -> None:
        if not self.callbacks.has_any:
            return
        self.callbacks.follow(self._outer_step)
        if not self.has_peers:  # no outer step would apply their request
            self.requests.apply(self.requests.submit().on_all_ranks(self.adapter.device))
            self.callbacks.follow(self._outer_step)  # the request may have made this step the last

    @property
    def _outer_step(self) -> int | None:
        """The number of the outer step that replicas would take after the last step, or None within a window."""
        windows, steps = divmod(self.clock.step, self.adapter.config.fault_tolerance.interval)
        if steps == 0:
            return windows
        return windows + 1 if self.clock.at_end and not self.clock.interrupted else None

    def save_checkpoint(self) -> None:
        """Save a checkpoint if one is due. This is for the places where TorchTitan's loop does not save."""
        if (checkpointer := self.adapter.checkpointer) is not None:
            checkpointer.save(self.clock.step, last_step=self.clock.step == self.clock.last_step)

    def finish(self) -> None:
        """End after the last step."""
        self.callbacks.call("on_end")


@dataclass(kw_only=True)
class TrainLoop(BaseLoop):
    """The loop of a rank under a controller. All ranks of a replica call each method together."""

    context: ReplicaContext
    checks: CodeChecks
    data: ReplicaData
    size: StepSize
    sync: ReplicaSync
    manager: ReplicaManager | None
    pace: WindowTimer
    make_up: MakeUpSteps
    recovery: StateRecovery
    copies: InMemoryCheckpoints
    writer: SnapshotWriter
    checkpoints: ReplicaCheckpoints | None
    save_vote: StepVote | None
    """None if checkpoints are off."""
    randomness: RandomState
    user_state: UserState
    reports: LoopReports
    has_user_code: bool
    """Whether a user's trainer, callback, optimizer or validator may read or change the state between two steps."""
    step_batches: int
    """The batches that a rank draws for a step."""
    has_stale_batch: bool = False
    """Whether a user's loop has drawn the batch of the next step before this replica had its peers' position."""

    @property
    def _outer_step(self) -> int | None:
        if not self.has_peers:
            return super()._outer_step
        return self.sync.outer_step if self.clock.committed else None

    # Before the first step --------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Recover the state, and run the callbacks that follow that."""
        context = self.context
        sync = self.sync
        outer_step = sync.outer_step if self.has_peers else self._outer_step or 0
        self.callbacks.start(outer_step, sync.edits.watching, self._after_untrained_step)
        self.clock.call_before_skips(self._before_skip)
        self._recover()
        # A user's loop may draw a batch before it loads, and the state is recovered by then. In a run that continues,
        # torchrun's load would take that batch back, and so must ours, or it is lost. In a new run, the load brings the
        # initial weights: without them, a fine-tuning would train from random ones.
        if self.checkpoints is not None and self.checkpoints.awaits_load():
            self.checkpoints.expect_late_load(self.data.bookmark() if self.clock.step else self._load_initial_weights)
        # The run is ending, and this replica was restarted only to turn its copy into a checkpoint. A callback may be
        # what has failed. If it ran first, it would fail again, and the steps since the last checkpoint would be lost.
        if context.saves_only:
            self.save_checkpoint()
        self.user_state.begin_callbacks()
        self._follow_window(begins=not (context.attempt and context.sources.heals))
        self.callbacks.follow(self._outer_step)
        self.user_state.restore_new_objects()  # those that on_heal or on_outer_step has registered
        # TorchTitan's loop saves only after a step. But the recovery may have ended the run, or may have included the
        # outer step of step 100, after which the peers save. This replica's part of that checkpoint would be missing.
        # The save follows the callbacks, as in the peers: an earlier one would lack that outer step's update of a
        # moving average.
        if not context.saves_only and sync.window and (self.clock.committed or self.clock.interrupted):
            self.save_checkpoint()
        # The seed depends on the step, which is unknown before healing. Such a replica uses its attempt instead,
        # negated so that it differs from the steps.
        self.randomness.begin(context.replica, -context.attempt if sync.needs_peer_state else self.clock.step)
        sync.edits.watch(bool(self.code.methods))  # a user's trainer may edit the weights at any time
        self.user_state.freezing.hold()  # the lines of a user's loop after its load belong to the set-up

    def _recover(self) -> None:
        """Get the state to train from, and take the outer step that it is due for.

        A replica that averages gradients at every step heals in the quorum of its first step instead.
        """
        sync = self.sync
        self.recovery.load()
        is_ahead_of_checkpoint = self.clock.step > (self.context.sources.load_step or 0)
        if not sync.needs_peer_state and is_ahead_of_checkpoint:
            self.context.note_work()  # this state is worth saving
        self.reports.loaded()
        if self.context.saves_only:
            sync.leave_peers()
            self.clock.end_without_commit()
        elif sync.window:
            with self._until_peers_leave():
                if sync.needs_peer_state:
                    self._join_quorum()
                rejoined_within_window = self.recovery.following
                if sync.healed or sync.has_local_steps or rejoined_within_window:
                    self._outer_steps()
            self.recovery.publish()
        if self.clock.at_end:
            self.reports.at_step(self.clock.step)

    def _load_initial_weights(self) -> None:
        if self.checkpoints is not None and self.checkpoints.load_initial_weights():
            self.sync.start_from_parameters()
            if self.callbacks.overrides("on_begin"):
                self.checks.refuse("train", LATE_WEIGHTS)

    def note_stale_batch(self) -> None:
        """Give the next step no weight, because its batch is from a position that this replica leaves."""
        self.has_stale_batch = True

    def _between_steps(self, *, wanted: bool) -> bool:
        """Start the save and the snapshots that are due. Replicas with peers end together, at their next outer step."""
        self.user_state.freezing.release(ends_set_up=True)
        if self.stepped and self.checkpoints is not None:
            self.checkpoints.save_if_skipped()
        if not self.clock.at_end:
            self.recovery.serve_peers()
            if self.has_peers and not wanted:
                self.requests.ask(ends=True)
                wanted = True
        if wanted and self.stepped:
            self.copies.between_steps()
        if wanted and not self.sync.needs_peer_state:  # before any of a user's code for that step
            self.reports.at_step(self.clock.step + 1, *self.data.next_batches(self.step_batches))
        return wanted

    # A step -----------------------------------------------------------------------------------------------------------

    def step(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        """Take an inner step, the outer step if it completes a window, and the hooks."""
        with self._in_window():
            with self.clock.until_data_ends(bases.Trainer.DataExhausted):
                self._train(functools.partial(self._inner_step, train_step), batches)
                self._count_step()
                if self.save_vote is not None and self.save_vote.decide(self.context.save_now):
                    self._end_window_now()
            self._outer_steps(after_step=True)
        if self.context.idle:
            self.one_pass.report_step(is_idle=True)
        if self.checkpoints is not None:
            self.checkpoints.expect_save()
        self.has_stale_batch = False
        self._follow_window()
        self._run_callbacks()
        if not self.stepped:
            self._end_first_step()
        self.user_state.registered.adopt(last_chance=True)  # a checkpoint's values would be out of date by now

    def end_early(self, take_step: Callable[[], object], finished_step: Callable[[], int], *, interrupts: bool) -> None:
        """After a user's loop has returned, go on to the outer step in which the peers hear of the end, and save.

        Args:
            take_step: calls the trainer's ``train_step`` with its next batches.
            finished_step: returns the number of the last step that was not left halfway.
        """
        clock = self.clock

        def without_data(_: Iterator[Any]) -> None:
            # Usually we pretend that the data has ended, which leads to a last outer step. But if the loop has returned
            # right after an outer step, the window is empty, and none would follow. So we count one idle step.
            if not self.sync.window or self.sync.has_local_steps:
                raise bases.Trainer.DataExhausted
            self.context.idle = True
            clock.pass_step()

        self.requests.ask(ends=True, interrupts=interrupts)
        if self.sync.averages_gradients:  # the outer step needs gradients
            last = finished_step()
            clock.move_to(last + self.adapter.loop_step_increment)
            try:
                with contextlib.suppress(bases.Trainer.DataExhausted):
                    take_step()
            except SystemExit as exit_:  # as in: if self.step >= 1000: sys.exit(0)
                if exit_.code != 0 or finished_step() == last:  # without the step, no peer has heard of the end
                    raise
        clock.move_to(finished_step())
        while not clock.at_end:
            clock.move_to(clock.step + self.adapter.loop_step_increment)
            with self.adapter.counting_step(), self._in_window():
                with clock.until_data_ends(bases.Trainer.DataExhausted):
                    self._train(without_data, iter(()))
                    self._count_step()
                    self._end_window_now()
                self._outer_steps(after_step=True)
        self.save_checkpoint()

    @contextlib.contextmanager
    def _in_window(self) -> Generator[None]:
        """Enclose an inner step and its outer step, whose time the hang detector limits."""
        progress = self.context.progress
        upstream.on_compilation(progress.note_compilation)
        with progress.step(None if upstream.accelerator() is None else mark_stream), self._until_peers_leave():
            self.clock.begin_step()
            yield
        self.data.loaders.report_skipped_rows()

    def _train(self, inner_step: TrainStep, batches: Iterator[Any]) -> None:
        """Take the inner step on this replica's next batches. Repeat it if the replica had to heal meanwhile."""
        try:
            while True:
                if self.sync.averages_gradients:
                    self._join_quorum()  # it may heal, and so come to another step
                    self.reports.at_step(self.clock.step, *self.data.next_batches(self.step_batches))
                with contextlib.suppress(StepSuperseded):
                    return self.data.train(inner_step, batches)
        except NoGradients:
            self.clock.pass_step()
        finally:
            self.sync.end_step()
            self.writer.wait()  # the step may have had no optimizer step

    def _inner_step(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        """Run TorchTitan's or a user's ``train_step``. ``TrainLoopHooks.note_gradients`` calls ``after_backward``."""
        shard, numbers = self.data.next_batches(1)
        try:
            with self.size.accumulating(), self._passes(shard, numbers.start):
                self.sync.begin_passes(self._tokens)
                train_step(batches)
        except bases.Trainer.DataExhausted:
            if not self.is_infinite:
                self.data.note_end()
            raise

    def _tokens(self) -> StepTokens:
        return NO_TOKENS if self.has_stale_batch or self.context.idle else self.size.tokens()

    def after_backward(self) -> None:
        """Measure or average the complete gradients of a step, and prepare for the optimizer."""
        self.one_pass.report_step(is_idle=self.context.idle)
        if reason := self.user_state.freezing.refusal():
            self.checks.refuse_without_loss("your code", reason)
        tokens = self._tokens()
        if not self.context.idle:
            self.sync.measure_step(StepLoss(self.adapter.loss_share(), self.adapter.loss_tokens))
        elif self.sync.window:
            tokens = StepTokens(1, 1)  # the step counts as skipped, and must not lower the weight a second time
        for failed_attempt in self.sync.after_backward(tokens, self._request):
            self.reports.attempt(failed_attempt, self.data.first_batch)
        # A user's step may have changed the state by now, and so may any hook of a registered object.
        is_unchanged = STEP_METHODS.isdisjoint(self.code.methods) and not self.user_state.registered.names()
        self.writer.before_update(overlaps=is_unchanged)

    def _count_step(self) -> None:
        self.context.note_work()
        self.sync.count_steps(1, trained=not self.context.idle)
        self.recovery.follow()  # a replica that has returned late skips steps
        self.pace.after_step()  # and so does a slow one

    def _end_window_now(self) -> None:
        """Obey an order to save or to end: in an early outer step, or at once if there are no peers."""
        if self.has_peers:
            self.sync.cut_window()
        else:
            self.requests.apply(self._request())
            self.context.note_save_agreed()

    def _end_first_step(self) -> None:
        if not self.context.attempt and (late := self.user_state.registered.new_names()):
            culprit = "train_step" if "train_step" in self.code.methods else "a callback"
            self.checks.refuse(culprit, LATE_STATE.format(late[0]))
        self.user_state.restore_new_objects()
        self.stepped = True
        self.checks.note_work()
        # TorchTitan recognizes its first step by the number, so it would miss that step after healing.
        self.adapter.use_training_timeouts()

    # The outer step ---------------------------------------------------------------------------------------------------

    def _join_quorum(self) -> None:
        try:
            with self.context.progress.waiting():
                self.sync.join_quorum()
            if self.sync.healed:
                self.context.note_work()
        finally:
            self.recovery.report_healing()

    def _outer_steps(self, *, after_step: bool = False) -> None:
        """Take the outer steps that are due, and retry those that lose a member."""
        sync = self.sync
        if after_step and sync.window_is_over:
            wait_for_stream()  # the rest of the step belongs to this window
            self.pace.end_window()
        # The exchange takes the memory of the gradients. A user's code may still read them.
        if sync.window and sync.window_is_over and not self.has_user_code:
            self.adapter.optimizers.zero_grad(set_to_none=True)
            if upstream.accelerator() is None:
                return_free_memory()
        for result in sync.outer_steps(self._request):
            if result.committed:
                self._commit(result)
            else:
                self.reports.attempt(result, self.data.first_batch)

    def _request(self) -> GlobalRequest:
        """Return this replica's request, merged over its ranks so that all of them send the same one."""
        context = self.context
        monarch = self.adapter.config.monarch
        own = self.requests.submit()
        controller_ends = context.end_requested
        request = replace(
            own,
            ends=own.ends or controller_ends,
            saves=own.saves or context.save_now,
            interrupts=controller_ends,
            steps_cut=self.sync.steps_cut,
            replicas=(monarch.global_batch != "fixed" and context.wanted_replicas) or monarch.num_replicas,
        )
        return request.on_all_ranks(self.adapter.device)

    def _commit(self, result: SyncResult) -> None:
        """Apply the request of a committed outer step, report it, and begin the next window."""
        first_batch = self.data.first_batch
        applied = result.agreed
        made_up = 0
        if result.steps_to_repeat:
            self.clock.repeat_window(result.steps_to_repeat, has_edits=result.has_edits)
        else:
            self.clock.commit(result.steps_behind)
            applied, made_up = self.make_up.after_outer_step(result.agreed, result.window, self.sync.interval)
        self.requests.apply(applied)
        if applied.saves:
            self.context.note_save_agreed()
        elif result.agreed.saves:  # it is postponed
            self.requests.ask(saves=True)
        self.sync.begin_window()
        self.reports.committed(result, first_batch, made_up)
        self.pace.note_commit()
        self.recovery.begin_window()
        self.data.begin_window()

    @contextlib.contextmanager
    def _until_peers_leave(self) -> Generator[None]:
        """Guard code that joins quorums: finish if the peers have finished, or if too few of them are left."""
        try:
            yield
        except PeersFinished:  # their state has the last step
            self.clock.commit()
            self.requests.apply(GlobalRequest())
        except TooFewReplicas:
            self.sync.end_without_commit()
            self.clock.end_without_commit()

    # A user's code between steps --------------------------------------------------------------------------------------

    def _follow_window(self, *, begins: bool = False) -> None:
        """Copy the user's state after a commit, before the callbacks. Restore it if a window with edits was dropped."""
        if not self.sync.edits.are_possible:
            return
        if self.clock.went_back and self.clock.lost_edits:
            self.user_state.window_start.restore()
        elif self.clock.committed or begins:
            self.user_state.window_start.note()

    def _before_skip(self) -> None:
        """Run the callbacks at a step number that this replica leaves, as its peers have done after that step."""
        if self.callbacks.has_any:
            with self.context.progress.waiting(TrainingPhase.PAUSE, TimeCategory.USER_CODE):
                self.user_state.begin_callbacks()  # a replica that has just returned catches up before its first step
                self.callbacks.follow_step()

    def _after_untrained_step(self, error: str) -> None:
        """If a callback cannot do without a forward pass, take the state of a peer that has trained the step.

        Raises CallbackFailed if no outer step can bring that state. The replica then restarts, as after any exception.
        """
        clock = self.clock
        sync = self.sync
        if self.manager is None or not (error := max(from_all_ranks(error))) or self.manager.discarded:
            return
        self.pace.stop_cutting()
        # Only a replica that has just healed in an outer step knows that a peer has trained that step. It takes the
        # state again in the next one, after a forward pass of its own.
        has_better_peer = not clock.committed or (sync.healed and not clock.at_end)
        if not has_better_peer or clock.went_back or not sync.window:
            raise CallbackFailed(f"{error} in a step without a forward pass, such as one that a replica skips")
        logger.info("%s in step %d, which this replica skips: it will take a peer's state", error, clock.step)
        self.manager.discard_state()

    # After the last step ----------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Complete the last checkpoint, and let lagging peers heal from this replica until the controller ends it."""
        if self.checkpoints is not None:
            self.checkpoints.save_last_if_missing()
            ReplicaCheckpoints.maybe_wait_for_saving(self.checkpoints)  # a user's class may override that method
        # A replica that was restarted only to save is part of a failing run, whose model on_end might publish.
        if not self.context.saves_only:
            super().finish()
        self.reports.finished(is_stuck=self.make_up.is_stuck)
        with self.context.progress.waiting():
            # The controller sends a future for each quorum to join, and None to let this replica exit.
            while (joined := self.context.commands.get()) is not None:
                try:
                    if self.sync.help_peer_heal():
                        self.reports.finished(is_stuck=self.make_up.is_stuck)
                finally:
                    joined.set_result(None)
