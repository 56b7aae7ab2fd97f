"""The three roles of a trainer. It picks one when its state is loaded, and calls it at the same points of each step."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.control.events import DataEnded, RowsLeftOut, TrainerFinished
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.finite_data import TOO_LITTLE_DATA
from monarch_titan.training.membership import Membership
from monarch_titan.training.state.contents import Contents
from monarch_titan.training.state.copies import Copies
from monarch_titan.training.state.sources import StateSources
from monarch_titan.training.state.writer import SnapshotWriter
from monarch_titan.training.step_vote import StepVote
from monarch_titan.training.sync.gradients import GradientSync, StepSuperseded
from monarch_titan.training.tensors import on_all_ranks

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

Step = Callable[[Any], None]
"""TorchTitan's ``train_step``."""

SHOWN_ROWS = 3
"""Number of skipped rows per report for which the reason is included."""


def share(micro_batches: int, rank: int, members: int) -> int:
    """Return one quorum member's share of a step's micro-batches, at least 1."""
    each, remainder = divmod(micro_batches, members)
    return max(1, each + (rank < remainder))


class Standalone:
    """A trainer without a controller, as under torchrun."""

    def __init__(self, trainer: MonarchTrainer) -> None:
        self.trainer = trainer

    def join(self) -> None:
        """Get the state to train from, if TorchTitan has not loaded it."""

    def continues(self, wanted: bool, *, steps_remain: bool, ranks_may_differ: bool) -> bool:
        """Return whether another step follows, given the answer of ``should_continue_training``."""
        trainer = self.trainer
        if ranks_may_differ:  # for example about the time
            wanted = on_all_ranks(wanted, trainer.device)
        if steps_remain and not wanted:
            trainer.end_here(interrupted=False)
            if trainer.checkpointer is not None:
                trainer.checkpointer.save(trainer.step, last_step=True)
        return wanted

    def between_steps(self) -> None:
        """Use the time after a step, if another one follows."""

    def step(self, train_step: Step, data: Iterator[Any]) -> None:
        """Take one step, or end before it if the data has run out."""
        try:
            self._step(train_step, data)
        except self.trainer.DataExhausted:
            if self.trainer.step == 1:
                raise
            self._end_before_this_step()

    def _step(self, train_step: Step, data: Iterator[Any]) -> None:
        train_step(data)

    def _end_before_this_step(self) -> None:
        self.trainer.step -= 1
        self.trainer.end_here(interrupted=False)

    def after_backward(self, *, update_is_next: bool) -> None:
        """Prepare for the optimizer step. ``update_is_next``: nothing has changed the parameters in this step."""

    def must_save_now(self) -> bool:
        """Return whether a checkpoint is requested after this step. All ranks call this and get the same answer."""
        return False

    def finish(self) -> None:
        """End after the last step."""


class Single(Standalone):
    """The only replica of a controller, without fault tolerance between replicas. It keeps copies and takes orders."""

    def __init__(self, trainer: MonarchTrainer, context: ReplicaContext, writer: SnapshotWriter) -> None:
        super().__init__(trainer)
        self.context, self._writer, self._contents = context, writer, Contents(trainer)
        self._copies = Copies(trainer, context, writer, self._contents)
        saves = installed.titan_options(trainer.config).checkpoints
        self._save_vote = StepVote(upstream.replica_store(), dist.get_rank()) if saves else None

    def join(self) -> None:
        if self.trainer.replica_checkpoints is not None:
            self.trainer.replica_checkpoints.join(self._copies, self._contents)
        StateSources(self.trainer, self.context, self._writer.slots, self._contents).load()

    def between_steps(self) -> None:
        self._copies.between_steps()

    def step(self, train_step: Step, data: Iterator[Any]) -> None:
        with self.context.progress.step():
            super().step(train_step, data)
            self._report_skipped_rows()

    def _step(self, train_step: Step, data: Iterator[Any]) -> None:
        train_step(data)
        if not self.must_save_now():
            return
        trainer, self.context.save_now = self.trainer, False
        if not on_all_ranks(not self.context.end_requested, trainer.device):
            trainer.end_here(interrupted=True)
        elif trainer.replica_checkpoints is not None:
            trainer.replica_checkpoints.requested_step = trainer.step

    def _end_before_this_step(self) -> None:
        self._writer.wait()
        super()._end_before_this_step()

    def after_backward(self, *, update_is_next: bool) -> None:
        if update_is_next:
            self._writer.before_update()

    def must_save_now(self) -> bool:
        return self._save_vote is not None and self._save_vote.decide(self.context.save_now)

    def finish(self) -> None:
        """Report the end, and wait for the controller's permission to exit."""
        self._report_finished()
        with self.context.progress.waiting():
            while (joined := self.context.commands.get()) is not None:
                try:
                    self._join_late_quorum()
                finally:
                    joined.set_result(None)

    def _join_late_quorum(self) -> None:
        """Do nothing: there are no peers."""

    def _final_state(self) -> tuple[int, str]:
        """Return the last outer step, and a hash of the state that all replicas share."""
        return 0, ""

    def _report_finished(self) -> None:
        outer_step, state = self._final_state()
        self._report_skipped_rows(at_end=True)
        end = {"step": self.trainer.step, "outer_step": outer_step, "interrupted": self.trainer.end_was_forced}
        self.context.report(TrainerFinished(**self.context.ids(), **end, state=state))

    def _report_skipped_rows(self, at_end: bool = False) -> None:
        """Report unusable rows of the data to the controller."""
        for texts in self.context.texts:
            if not (at_end or texts.left_out.should_report()):
                continue
            rows, more = texts.left_out.take()
            if rows:
                why = [texts.why(row) for row in rows[:SHOWN_ROWS]]
                self.context.report(RowsLeftOut(replica=self.context.replica, rows=rows, more=more, why=why))


class Member(Single):
    """A replica in quorum with its peers."""

    def __init__(self, trainer: MonarchTrainer, membership: Membership) -> None:
        super().__init__(trainer, membership.context, membership.manager.server.writer)
        self._membership, self._micro_batches = membership, trainer.gradient_accumulation_steps

    def join(self) -> None:
        super().join()
        self._membership.catch_up()

    def continues(self, wanted: bool, *, steps_remain: bool, ranks_may_differ: bool) -> bool:
        """Return whether steps remain. An early end applies to all replicas at their next outer step."""
        if steps_remain and self._membership.rejoin is not None:
            self._membership.rejoin.between_steps()
        if steps_remain and not wanted:
            self.trainer.callbacks.request(ends=True)
        return wanted or steps_remain

    def _step(self, train_step: Step, data: Iterator[Any]) -> None:
        """Take one inner step, and the outer step if it completes a window."""
        membership = self._membership
        with membership.until_peers_finished():
            trained = False
            while not trained:
                self._begin_step()
                with contextlib.suppress(StepSuperseded):
                    if membership.finite_data is None:
                        train_step(membership.batches)
                    else:
                        membership.finite_data.step(train_step)
                    trained = True
            self._writer.wait()  # the step may have had no optimizer step
            membership.sync.end_step(cut=self.trainer.must_save_now(), trained=not self.context.idle)
            if all(membership.seen.ended) and not any(membership.seen.counts):
                raise ConfigError(TOO_LITTLE_DATA, option="dataloader.infinite")

    def _begin_step(self) -> None:
        membership, monarch = self._membership, self.trainer.config.monarch
        membership.committed = False
        membership.sync.begin_step()
        if monarch.global_batch == "fixed":  # accumulate our share of the global batch
            total = self._micro_batches * monarch.num_replicas
            micro_batches = self.trainer.gradient_accumulation_steps = share(total, *membership.manager.rank_and_size)
            if isinstance(membership.sync, GradientSync):
                membership.sync.weight = micro_batches / self._micro_batches

    def _end_before_this_step(self) -> None:
        super()._end_before_this_step()
        self._membership.sync.sync_remaining_fragments()

    def after_backward(self, *, update_is_next: bool) -> None:
        """Average the gradients if every step does so. Raises StepSuperseded if the step must be abandoned."""
        if isinstance(self._membership.sync, GradientSync):
            self._membership.sync.average()
        super().after_backward(update_is_next=update_is_next)

    def _join_late_quorum(self) -> None:
        """Let a lagging replica heal from this one."""
        if self._membership.manager.help_peer_heal():
            self._report_finished()

    def _final_state(self) -> tuple[int, str]:
        return self._membership.manager.current_step(), self._membership.sync.digest()

    def _report_finished(self) -> None:
        if self.context.rank == 0 and all(self._membership.seen.ended):
            self.context.report(DataEnded(replica=self.context.replica, step=self.trainer.step))
        super()._report_finished()
