"""A replica's training time in each window, and the early end of a window that would exceed the controller's limit.

As after rejoining, the steps that are left out lower the replica's weight, and their data is trained later.
See ``control.slow.window_limits`` for the limits.
"""

from __future__ import annotations

import gc
from typing import TYPE_CHECKING, Any

from monarch_titan import upstream
from monarch_titan.training.step_vote import StepVote

if TYPE_CHECKING:
    from monarch_titan.training.context import ReplicaContext
    from monarch_titan.training.state.rejoin import Rejoin
    from monarch_titan.training.sync.diloco import OuterSync
    from monarch_titan.training.sync.quorum import ReplicaManager


class Pace:
    """Measures from one request for a quorum to the next. All ranks call its methods together."""

    def __init__(self, manager: ReplicaManager, sync: OuterSync, rejoin: Rejoin) -> None:
        self._manager, self._sync, self._rejoin = manager, sync, rejoin
        self._context: ReplicaContext = manager.context
        self._vote = StepVote(upstream.replica_store(), self._context.rank, "window_vote")
        self._began, self._trained, self._cut = 0.0, 0, 0
        self._warm = False
        """Whether a step came before this window. The first one compiles kernels, and says nothing about the pace."""
        self.is_slow = False
        """Whether it has ended its last window early."""
        self.steps_cut = 0
        """Steps that were left out since the last committed outer step. Its reporter resets this."""

    @property
    def _seconds(self) -> float:
        return self._context.progress.trained_now - self._began

    def after_step(self) -> None:
        """Skip the rest of the window if one more step would exceed the limit."""
        self._trained += not self._context.idle
        if self._sync.exchanging or self._sync.steps_to_quorum <= 0:
            return
        limit, late = self._context.window_limit, False
        if limit is not None and limit.outer_step == self._manager.current_step() and self._warm and self._trained:
            late = self._seconds * (1 + 1 / self._trained) > limit.seconds
        if self._vote.decide(late):
            self._cut = self._rejoin.skip_to_quorum()
            self.steps_cut += self._cut
            gc.collect(1)  # TorchTitan collects only at certain steps, which may be among those skipped

    def measure_window(self) -> dict[str, Any]:
        """Return the fields of QuorumRequested, and begin to measure the next window."""
        fields: dict[str, Any] = {}
        if self._warm and self._trained and self._trained + self._cut == self._sync.interval:
            whole = self._seconds * self._sync.interval / self._trained
            fields = {"outer_step": self._manager.current_step(), "window_seconds": whole, "cut": self._cut > 0}
        if self._trained:  # not the retry of an outer step
            self._warm, self.is_slow = True, self._cut > 0
        self._began, self._trained, self._cut = self._context.progress.trained_now, 0, 0
        return fields
