"""What a rank's loop tells the controller about its steps, its outer steps and its end."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from monarch_titan.control.events import DataEnded, OuterStep, ReplicaState
from monarch_titan.control.trainer_reports import AtStep, BatchesLoaded, TrainerFinished
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum.replica_sync import ReplicaSync, SyncResult
from monarch_titan.quorum.window_timer import WindowTimer
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import digest, significant
from monarch_titan.training.batches.replica_data import ReplicaData
from monarch_titan.training.recovery.trainer_state import optimizer_tensors


@dataclass
class LoopReports:
    """Builds the loop's reports. Only rank 0 sends those that are the same on all ranks."""

    context: ReplicaContext
    monarch: Monarch
    clock: StepClock
    data: ReplicaData
    sync: ReplicaSync
    pace: WindowTimer
    optimizers: Any
    count_tokens: Callable[[], int]

    def __post_init__(self) -> None:
        self._trained = self.context.progress.trained
        """Seconds of training up to the last committed outer step."""

    def loaded(self) -> None:
        """Report the loaded state's committed batches, unless this replica will heal from a peer."""
        if self.context.rank == 0 and not self.context.sources.heals:
            loaded = {"step": self.clock.step, "committed": self.data.committed_batches}
            self.context.report(BatchesLoaded(**self.context.ids(), **loaded))

    def at_step(self, step: int, shard: int = 0, batches: range = range(0)) -> None:
        """Report the step that begins and its batches, so that a failure in it has a place."""
        if self.context.rank == 0:
            self.context.report(AtStep(**self.context.ids(), step=step, shard=shard, batches=batches))

    def committed(self, result: SyncResult, first_batch: int, made_up: int) -> None:
        """Report an outer step with its position in the data. ``made_up``: the steps that it repeats or adds."""
        compares = self.monarch.compare_replicas == "outer_step"  # the position must not wait for the hashes
        with contextlib.nullcontext() if compares else self.context.in_one_message():
            self.data.report_position(self.sync.outer_step, result.position)
            if compares:
                self.context.report(self._state())
            self.attempt(result, first_batch, made_up)
        self._trained = self.context.progress.trained

    def attempt(self, result: SyncResult, first_batch: int, made_up: int = 0) -> None:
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
                made_up=made_up,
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

    def finished(self, *, is_stuck: bool) -> None:
        context = self.context
        clock = self.clock
        if context.rank == 0 and self.data.ended:
            context.report(DataEnded(replica=context.replica, step=clock.step))
        self.data.loaders.report_skipped_rows(at_end=True)
        end = {"step": clock.step, "outer_step": self.sync.outer_step, "interrupted": clock.interrupted}
        hashes = {"state": self.sync.digest(), "biases": self.sync.bias_digest()}
        context.report(TrainerFinished(**context.ids(), **end, **hashes, is_stuck=is_stuck))
