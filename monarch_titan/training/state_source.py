"""The serving side of healing within a window: a rank's status, and snapshots that are copied while it trains.

A returning replica reserves the same future step on all ranks of a peer, so these ranks need no collective to agree on
it. A rank that has already started that step refuses.
"""

from __future__ import annotations

import statistics
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Any

import torch

from monarch_titan.control import tasks
from monarch_titan.training.state.peer_status import Activity, PeerStatus
from monarch_titan.training.state_bytes import StateBytes
from monarch_titan.training.tensors import on_side_stream

TIMED_STEPS = 5
"""Number of recent steps whose median duration is published."""


@dataclass
class ServedState:
    """A state that peers may read. It lives as long as one of their connections refers to it."""

    step: int
    state: StateBytes | None = None
    """None until it is complete."""
    started: bool = False
    cancelled: bool = False


class StateSource:
    """Connects the training thread, which publishes and copies, with the threads of the state server."""

    def __init__(self) -> None:
        self.at_end: Callable[[], bool] = lambda: False
        """Returns whether the last step of the run has started."""
        self._lock = threading.RLock()
        self._status: PeerStatus | None = None
        self._snapshot: Callable[[], ServedState | None] = lambda: None
        self._step_started: float | None = None
        self._durations: deque[float] = deque(maxlen=TIMED_STEPS + 1)
        self._copying: Future[None] | None = None
        self.optimizer_copied = threading.Event()
        """Clear while the inner optimizer's state must not change."""
        self.optimizer_copied.set()

    # The server's threads

    def status(self) -> PeerStatus | None:
        """Return this rank's status, or None if it has no state."""
        with self._lock:
            if self._status is None:
                return None
            snapshot = self._snapshot()
            durations = list(self._durations)[1:]  # the first step of a process is not typical
            return replace(
                self._status,
                activity=Activity.FINISHING if self.at_end() else self._status.activity,
                step_seconds=statistics.median(durations) if durations else None,
                snapshot=None if snapshot is None else snapshot.step,
            )

    def reserve(self, step: int) -> ServedState | None:
        """Return the snapshot before an inner step, or None if refused. A rank keeps one snapshot at a time."""
        with self._lock:
            snapshot, status = self._snapshot(), self.status()
            if snapshot is not None:
                return snapshot if snapshot.step == step else None
            if status is None or status.activity is not Activity.TRAINING or status.step >= step:
                return None
            snapshot = ServedState(step)
            self._snapshot = weakref.ref(snapshot)
            return snapshot

    # The training thread

    def publish(self, status: PeerStatus) -> None:
        """Replace the status, after a state was loaded or an outer step has committed."""
        with self._lock:
            self._status = status

    def update(self, **fields: Any) -> None:
        """Change fields of the status, if there is one."""
        with self._lock:
            if self._status is not None:
                self._status = replace(self._status, **fields)

    def begin_step(self, step: int) -> ServedState | None:
        """Publish the start of an inner step, and return the snapshot to take before it, if any."""
        with self._lock:
            now = time.monotonic()
            if self._step_started is not None:
                self._durations.append(now - self._step_started)
            self._step_started = now
            self.update(step=step)
            snapshot = self._snapshot()
            if snapshot is None or snapshot.started or snapshot.step > step:
                return None
            snapshot.started = True
            return snapshot

    def take(self, snapshot: ServedState, state: object, inner: list[torch.Tensor], outer: list[torch.Tensor]) -> None:
        """Fill a snapshot. Only the tensors that are in neither list are copied before this returns.

        Args:
            inner: tensors that must stay unchanged until ``optimizer_copied`` is set.
            outer: tensors that must stay unchanged until ``end_window`` returns.
        """
        copy = StateBytes(state)
        copy.copy_tensors(postpone=inner + outer)

        def copy_the_rest() -> None:
            copy.copy_tensors(postpone=outer)
            self.optimizer_copied.set()
            copy.copy_tensors()
            snapshot.state = copy

        self._wait_for_copy()
        self.optimizer_copied = copied = threading.Event()
        self._copying = tasks.start(on_side_stream(copy_the_rest), "snapshot")
        self._copying.add_done_callback(lambda _: copied.set())

    def end_window(self) -> None:
        """Cancel a snapshot that has not started, and complete one that has. Call it before the outer state changes."""
        with self._lock:
            self.update(activity=Activity.WAITING)
            if (snapshot := self._snapshot()) is not None:
                snapshot.cancelled = not snapshot.started
            self._snapshot, self._step_started = lambda: None, None
        self._wait_for_copy()

    def _wait_for_copy(self) -> None:
        copying, self._copying = self._copying, None
        if copying is not None:
            copying.result()
