"""The status that a rank shows to returning peers, and the snapshots that they have asked it for.

A returning replica asks all ranks of a peer for the same future step, so these ranks need no collective to agree on it.
A rank that has already started that step refuses.
"""

from __future__ import annotations

import contextlib
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any

from monarch_titan.quorum.peer_status import PeerStatus, WindowActivity
from monarch_titan.snapshots.connection import PeerRefused
from monarch_titan.snapshots.store import SnapshotLabel
from monarch_titan.snapshots.store_client import WrittenSnapshot

TIMED_STEPS = 5
"""Number of recent steps whose median duration is published."""
PAST_QUORUMS = 16
"""Quorums whose late healers are told at once that their snapshot is gone. Earlier ones time out."""


@dataclass(eq=False)
class SnapshotOrder:
    """A snapshot that peers wait for or read. It is released when the last of them has left."""

    number: int
    """The inner step before which it is taken, or the id of its quorum."""
    label: Future[SnapshotLabel] = field(default_factory=Future)
    started: bool = False
    users: int = 0
    healers: int = 0
    """In a quorum: the peers that have yet to read it. While there are any, they count as one more user."""

    def fulfil(self, written: Future[WrittenSnapshot]) -> None:
        """Pass on the outcome of the write."""
        if (error := written.exception()) is not None:
            self.label.set_exception(error)
        else:
            self.label.set_result(written.result().label)


class SnapshotRequests:
    """Connects the training thread with the threads of the state server.

    Args:
        release: frees a snapshot.
        at_end: returns whether the run's last step has begun.
    """

    def __init__(self, release: Callable[[SnapshotLabel], None], at_end: Callable[[], bool]) -> None:
        self.at_end = at_end
        self._release = release
        self._lock = threading.RLock()
        self._status: PeerStatus | None = None
        self._in_window: SnapshotOrder | None = None
        self._in_quorums: dict[int, SnapshotOrder] = {}
        self._past: deque[int] = deque(maxlen=PAST_QUORUMS)
        self._step_started: float | None = None
        self._durations: deque[float] = deque(maxlen=TIMED_STEPS + 1)

    # The server's threads

    def status(self) -> PeerStatus | None:
        """Return this rank's status, or None if it has no state."""
        with self._lock:
            if self._status is None:
                return None
            durations = list(self._durations)[1:]  # the first step of a process is not typical
            return replace(
                self._status,
                activity=WindowActivity.FINISHING if self.at_end() else self._status.activity,
                step_seconds=statistics.median(durations) if durations else None,
                snapshot=None if self._in_window is None else self._in_window.number,
            )

    @contextlib.contextmanager
    def before_step(self, step: int) -> Generator[SnapshotOrder]:
        """Order the snapshot before an inner step. Raises PeerRefused if that has begun, or another is ordered."""
        with self._lock:
            status = self.status()
            if self._in_window is None and status and status.activity is WindowActivity.TRAINING and status.step < step:
                self._in_window = SnapshotOrder(step)
            if (order := self._in_window) is None or order.number != step:
                raise PeerRefused(f"the peer takes no snapshot before step {step}")
            order.users += 1
        try:
            yield order
        finally:
            self._leave(order)

    @contextlib.contextmanager
    def in_quorum(self, quorum: int) -> Generator[SnapshotOrder]:
        """Order the snapshot of a quorum, which this rank may not know of yet. Raises PeerRefused if it is gone."""
        with self._lock:
            if quorum in self._past and quorum not in self._in_quorums:
                raise PeerRefused("the peer has continued training")
            order = self._in_quorums.setdefault(quorum, SnapshotOrder(quorum))
            order.users += 1
        try:
            yield order
        finally:
            self._count_healers(order, 1)
            self._leave(order)

    def _count_healers(self, order: SnapshotOrder, done: int) -> None:
        with self._lock:
            last = 0 < order.healers <= done
            order.healers = max(0, order.healers - done)
        if last:
            self._leave(order)

    def _leave(self, order: SnapshotOrder) -> None:
        with self._lock:
            order.users -= 1
            if order.users:
                return
            self._in_window = None if self._in_window is order else self._in_window
            self._in_quorums = {quorum: each for quorum, each in self._in_quorums.items() if each is not order}
        order.label.add_done_callback(lambda label: label.exception() or self._release(label.result()))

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

    def begin_step(self, step: int) -> SnapshotOrder | None:
        """Publish the start of an inner step, and return the order to fulfil before it, if any."""
        with self._lock:
            now = time.monotonic()
            if self._step_started is not None:
                self._durations.append(now - self._step_started)
            self._step_started = now
            self.update(step=step)
            if (order := self._in_window) is None or order.started or order.number > step:
                return None
            order.started = True
            return order

    @contextlib.contextmanager
    def serving(self, quorum: int, healers: int) -> Generator[SnapshotOrder]:
        """Yield the order to fulfil for a quorum. A quorum that forms again with the same id gets a new snapshot."""
        with self._lock:
            if (order := self._in_quorums.get(quorum)) is None or order.started:
                order = self._in_quorums[quorum] = SnapshotOrder(quorum)
            order.started = True
            order.users += 1
            order.healers = healers
            self._past.append(quorum)
        try:
            yield order
        finally:
            self._count_healers(order, healers)

    def end_window(self) -> None:
        """Refuse an order for a step of the window that has ended."""
        with self._lock:
            self.update(activity=WindowActivity.WAITING)
            if (order := self._in_window) is not None and not order.started:
                order.label.set_exception(PeerRefused("the peer's window has ended"))
            self._in_window = self._step_started = None
