"""A rank's times in each window, and the early end of a window whose training would exceed the controller's limit.

As after rejoining, the steps that are left out lower the replica's weight, and their data is trained later.
See ``controller.stragglers`` for the limits.
"""

from __future__ import annotations

import gc

import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.control.trainer_reports import WindowTimed
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.progress import TimeCategory
from monarch_titan.rank.step_vote import StepVote
from monarch_titan.rank.tensors import from_all_ranks


class WindowTimer:
    """Measures from the end of one window to the end of the next. All ranks call its methods together.

    Args:
        may_cut: whether a window may end early.
    """

    def __init__(self, context: ReplicaContext, sync: ReplicaSync, *, may_cut: bool) -> None:
        self._context = context
        self._sync = sync
        self.may_cut = may_cut
        self._vote = StepVote(upstream.replica_store(), dist.get_rank(), "window_vote") if may_cut else None
        self._began = context.progress.seconds_by_category()
        self._trained = 0
        self._cut = 0
        self._warm = False
        """Whether a step came before this window. The first one compiles kernels, and says nothing about the pace."""
        self._cut_windows = 0
        """Windows in a row that have ended early."""
        self.steps_cut = 0
        """Steps that were left out since the last committed outer step."""

    @property
    def is_slow(self) -> bool:
        """Whether the last two windows have ended early. A single one may be due to a stall."""
        return self._cut_windows >= 2

    def stop_cutting(self) -> None:
        """Train whole windows from now on."""
        self.may_cut = False
        self._vote = None

    def _seconds(self) -> dict[TimeCategory, float]:
        return {
            category: total - self._began[category]
            for category, total in self._context.progress.seconds_by_category().items()
        }

    def after_step(self) -> None:
        """Count a step, and skip the rest of the window if the training of one more would exceed the limit."""
        if not self._context.idle:
            self._trained += 1
        if self._vote is None or self._sync.exchanging or self._sync.window_is_over:
            return
        order = self._context.window_limit
        needed = 0.0
        limit = float("inf")
        if self._warm and self._trained:
            needed = self._seconds()[TimeCategory.TRAINING] * (1 + 1 / self._trained)
        if order is not None and order.outer_step == self._sync.outer_step:
            limit = order.seconds
        if not self._vote.decide(needed > limit):
            return
        # While one rank runs user code or saves, the others wait for it in a collective, and count that as training.
        needs, limits = zip(*from_all_ranks((needed, limit)), strict=True)
        if min(needs) > min(limits):
            self._cut = self._sync.skip_to_quorum()
            self.steps_cut += self._cut
            gc.collect(1)  # TorchTitan collects only at certain steps, which may be among those skipped

    def end_window(self) -> None:
        """Report the times of the window if it shows the replica's pace, and begin to measure the next."""
        seconds = self._seconds()
        interval = self._sync.interval
        if self._warm and self._trained and self._trained + self._cut == interval:
            report = WindowTimed(
                **self._context.ids(),
                outer_step=self._sync.outer_step,
                training_seconds=seconds[TimeCategory.TRAINING] * interval / self._trained,
                user_seconds=seconds[TimeCategory.USER_CODE],
                saving_seconds=seconds[TimeCategory.SAVING],
                may_cut=self.may_cut,
                cut=self._cut > 0,
            )
            self._context.report(report)
        if self._trained:
            self._warm = True
            self._cut_windows = self._cut_windows + 1 if self._cut else 0
        self._began = self._context.progress.seconds_by_category()
        self._trained = 0
        self._cut = 0

    def note_commit(self) -> None:
        """Forget the steps that were left out, which the outer step has reported."""
        self.steps_cut = 0
