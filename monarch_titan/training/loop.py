"""The steps of one rank under a controller. ``TrainLoop.step`` is one step, from its beginning to its outer step.

TorchTitan's ``train`` remains the outer loop. It calls ``TrainLoop.continues``, adds 1 to the step, calls
``TrainLoop.step``, and then saves and validates if that is due.

A step has this order:

    1. TorchTitan's ``train_step`` runs the passes. ``TrainLoop.after_backward`` counts the tokens in the loss, and
       waits
       for a snapshot that still reads the parameters. The inner optimizer takes its step.
    2. The step is counted in the window. A replica that has returned late, or is slow, skips steps.
    3. The controller's order to save or to end makes this step the last of its window, unless the window's exchange
       has started. A callback's request waits for the window's regular end.
    4. If the window is over, the rank reports its times and takes the outer step, which may make up for missed steps.
       Callbacks follow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch

from monarch_titan import upstream
from monarch_titan.control.events import DataEnded, OuterStep, ReplicaState
from monarch_titan.control.trainer_reports import AtStep, BatchesLoaded, TrainerFinished
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum.manager import PeersFinished, TooFewReplicas
from monarch_titan.quorum.outliers.meter import StepLoss
from monarch_titan.quorum.replica_sync import ReplicaSync, StepTokens, SyncResult
from monarch_titan.quorum.window_timer import WindowTimer
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import digest, mark_stream, significant, wait_for_stream
from monarch_titan.snapshots.host_memory import return_free_memory
from monarch_titan.synchronous.gradients import NoGradients, StepSuperseded
from monarch_titan.titan import bases
from monarch_titan.training.batches.replica_data import ReplicaData, TrainStep
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.recovery.recovery import StateRecovery
from monarch_titan.training.recovery.trainer_state import optimizer_tensors


@dataclass(kw_only=True)
class TrainLoop:
    """Takes a rank's steps and reports them. All ranks of a replica call each method together."""

    context: ReplicaContext
    monarch: Monarch
    clock: StepClock
    data: ReplicaData
    sync: ReplicaSync
    pace: WindowTimer
    recovery: StateRecovery
    copies: InMemoryCheckpoints
    writer: SnapshotWriter
    optimizers: Any
    """TorchTitan's container of the inner optimizers."""
    device: torch.device
    has_user_code: bool
    """Whether a user's code may read or change the state between two steps."""
    count_tokens: Callable[[], int]
    step_batches: int
    """The batches that a rank draws for a step."""

    def __post_init__(self) -> None:
        self._trained = self.context.progress.trained
        """Seconds of training up to the last committed outer step."""

    def recover(self) -> None:
        """Get the state to train from, and take the outer step that it is due for.

        A replica that averages gradients at every step heals in the quorum of its first step instead.
        """
        sync = self.sync
        self.recovery.load()
        is_ahead_of_checkpoint = self.clock.step > (self.context.sources.load_step or 0)
        if not sync.needs_peer_state and is_ahead_of_checkpoint:
            self.context.note_work()  # this state is worth saving
        if self.context.rank == 0 and not self.context.sources.heals:
            loaded = {"step": self.clock.step, "committed": self.data.committed_batches}
            self.context.report(BatchesLoaded(**self.context.ids(), **loaded))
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
            self._report_at(self.clock.step)

    def continues(self, *, wanted: bool, stepped: bool) -> bool:
        """Return whether another step follows. If so, start the snapshots that are due before it.

        Args:
            wanted: the trainer's own answer. Replicas with peers end together, at their next outer step.
            stepped: whether this process has taken a step.
        """
        if not self.clock.at_end:
            self.recovery.serve_peers()
            if self.sync.has_peers and not wanted:
                self.clock.request(ends=True)
                wanted = True
        if wanted and stepped:
            self.copies.between_steps()
        if wanted and not self.sync.needs_peer_state:  # before any of a user's code for that step
            self._report_at(self.clock.step + 1, *self.data.next_batches(self.step_batches))
        return wanted

    def step(self, train_step: TrainStep, batches: Iterator[Any], must_save_now: Callable[[], bool]) -> None:
        """Take the inner step that TorchTitan has counted, and the outer step if it completes a window."""
        clock = self.clock
        sync = self.sync
        upstream.on_compilation(self.context.progress.note_compilation)
        mark_end = None if upstream.accelerator() is None else mark_stream
        with self.context.progress.step(mark_end), self._until_peers_leave():
            clock.begin_step()
            with clock.until_data_ends(bases.Trainer.DataExhausted):
                self._train(train_step, batches)
                self.context.note_work()
                sync.count_steps(1, trained=not self.context.idle)
                self.recovery.follow()  # a replica that has returned late skips steps
                self.pace.after_step()  # and so does a slow one
                if must_save_now():
                    self._end_window_now()
            if sync.window_is_over:
                wait_for_stream()  # the rest of the step belongs to this window
                self.pace.end_window()
            self._outer_steps()
        self.data.loaders.report_skipped_rows()

    def _train(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        """Run TorchTitan's step, which calls ``after_backward``. Repeat it if this replica had to heal meanwhile."""
        try:
            while True:
                if self.sync.averages_gradients:
                    self._join_quorum()
                    self._report_at(self.clock.step, *self.data.next_batches(self.step_batches))  # it may have healed
                with contextlib.suppress(StepSuperseded):
                    return self.data.train(train_step, batches)
        except NoGradients:
            self.clock.pass_step()
        finally:
            self.sync.end_step()
            self.writer.wait()  # the step may have had no optimizer step

    def after_backward(self, tokens: StepTokens, loss: StepLoss, *, state_is_unchanged: bool) -> None:
        """Prepare for the optimizer step. ``state_is_unchanged``: only the optimizer changes the state in a step."""
        if not self.context.idle:
            self.sync.measure_step(loss)
        elif self.sync.window:
            tokens = StepTokens(1, 1)  # the step counts as skipped, and must not lower the weight a second time
        for failed_attempt in self.sync.after_backward(tokens, self._request):
            self._apply(failed_attempt)  # only reports it
        self.writer.before_update(overlaps=state_is_unchanged)

    def _end_window_now(self) -> None:
        """Obey an order to save or to end: in an early outer step, or at once if there are no peers."""
        if self.sync.has_peers:
            self.sync.cut_window()
        else:
            self.clock.apply(self._request())
            self.context.note_save_agreed()

    def _join_quorum(self) -> None:
        try:
            with self.context.progress.waiting():
                self.sync.join_quorum()
            if self.sync.healed:
                self.context.note_work()
        finally:
            self.recovery.report_healing()

    def _outer_steps(self) -> None:
        """Take the outer steps that are due, and retry those that lose a member."""
        sync = self.sync
        # The exchange takes the memory of the gradients. A user's code may still read them.
        if sync.window and sync.window_is_over and not self.has_user_code:
            self.optimizers.zero_grad(set_to_none=True)
            if upstream.accelerator() is None:
                return_free_memory()
        for result in sync.outer_steps(self._request):
            self._apply(result)

    def _request(self) -> GlobalRequest:
        """Return this replica's request, merged over its ranks so that all of them send the same one."""
        own = self.clock.submit()
        controller_ends = self.context.end_requested
        request = replace(
            own,
            ends=own.ends or controller_ends,
            saves=own.saves or self.context.save_now,
            interrupts=controller_ends,
            steps_cut=self.sync.steps_cut,
            replicas=self._planned_replicas,
        )
        return request.on_all_ranks(self.device)

    @property
    def _planned_replicas(self) -> int:
        follows_orders = self.monarch.global_batch != "fixed"
        return (follows_orders and self.context.wanted_replicas) or self.monarch.num_replicas

    def _apply(self, result: SyncResult) -> None:
        """Report an attempt at an outer step. If it committed, apply its request and begin the next window."""
        context = self.context
        first_batch = self.data.first_batch
        if not result.committed:
            self._report(result, first_batch)
            return
        applied = result.agreed
        if result.steps_to_repeat:
            self.clock.repeat_window(applied, result.steps_to_repeat, has_edits=result.has_edits)
        else:
            applied = self.clock.commit(applied, result.steps_behind, result.window, self.sync.interval)
        if applied.saves:
            context.note_save_agreed()
        self.sync.begin_window()
        compares = self.monarch.compare_replicas == "outer_step"  # the position must not wait for the hashes
        with contextlib.nullcontext() if compares else context.in_one_message():
            self.data.report_position(self.sync.outer_step, result.position)
            if compares:
                context.report(self._state())
            self._report(result, first_batch)
        self._trained = context.progress.trained
        self.pace.note_commit()
        self.recovery.begin_window()
        self.data.begin_window()

    @contextlib.contextmanager
    def _until_peers_leave(self) -> Generator[None]:
        """Guard code that joins quorums: finish if the peers have finished, or if too few of them are left."""
        try:
            yield
        except PeersFinished:  # their state has the last step
            self.clock.commit(GlobalRequest())
        except TooFewReplicas:
            self.sync.end_without_commit()
            self.clock.end_without_commit()

    def finish(self) -> None:
        """Report the end, and let lagging peers heal from this replica until the controller lets it exit."""
        self._report_finished()
        with self.context.progress.waiting():
            # The controller sends a future for each quorum to join, and None to let this replica exit.
            while (joined := self.context.commands.get()) is not None:
                try:
                    if self.sync.help_peer_heal():
                        self._report_finished()
                finally:
                    joined.set_result(None)

    # Reports to the controller ----------------------------------------------------------------------------------------

    def _report_at(self, step: int, shard: int = 0, batches: range = range(0)) -> None:
        if self.context.rank == 0:
            self.context.report(AtStep(**self.context.ids(), step=step, shard=shard, batches=batches))

    def _report(self, result: SyncResult, first_batch: int) -> None:
        if self.context.rank == 0:
            event = OuterStep(
                replica=self.context.replica,
                outer_step=self.sync.outer_step,
                step=self.clock.step,
                participants=result.participants,
                committed=result.committed,
                contributed=result.contributed,
                weight=round(result.weight, 6) if result.contributed else 0.0,
                seconds=round(result.seconds, 4),
                bytes=result.bytes * self.monarch.ranks_per_replica,
                error=result.error,
                first_batch=first_batch,
                training_seconds=round(self.context.progress.trained - self._trained, 4),
                seen_batches=self.data.committed_batches,
                skipped_batches=self.data.skipped_batches,
                tokens=self.count_tokens(),
                shard=result.position.shard,
                steps_cut=self.pace.steps_cut,
                waiting_seconds=round(result.waiting_seconds, 4),
                update_norm=significant(result.update_norm) if result.committed and result.contributed else None,
                made_up=self.clock.made_up if result.committed else 0,
                repeated_steps=self.clock.repeated_steps,
                added_steps=self.clock.added_steps,
            )
            self.context.report(event)

    def _state(self) -> ReplicaState:
        """Return hashes of the state that all replicas share, and of the state that healing transfers."""
        return ReplicaState(
            replica=self.context.replica,
            rank=self.context.rank,
            outer_step=self.sync.outer_step,
            step=self.clock.step,
            healed=self.sync.healed,
            global_parameters=self.sync.digest(),
            outer_optimizer=self.sync.optimizer_digest(),
            optimizer=digest(optimizer_tensors(self.optimizers)),
            lr=float(self.optimizers.optimizers[0].param_groups[0]["lr"]),
        )

    def _report_finished(self) -> None:
        context = self.context
        clock = self.clock
        if context.rank == 0 and self.data.ended:
            context.report(DataEnded(replica=context.replica, step=clock.step))
        self.data.loaders.report_skipped_rows(at_end=True)
        end = {"step": clock.step, "outer_step": self.sync.outer_step, "interrupted": clock.interrupted}
        hashes = {"state": self.sync.digest(), "biases": self.sync.bias_digest()}
        context.report(TrainerFinished(**context.ids(), **end, **hashes, is_stuck=clock.is_stuck))
