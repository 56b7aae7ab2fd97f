"""The controller's record of a replica's copies, and the rules that trainers and estimates share.

A *copy* is what the manual and the messages call an in-memory checkpoint. Options, events and the code have this name.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

SLOTS = 2
"""Snapshots per rank and host. One stays complete while the other is written."""

MEMORY_SHARE = 0.5
"""Maximum share of a host's free memory for snapshots."""

TIME_SHARE = 0.007
"""Share of the training time that the automatic interval spends on copies. It leaves a margin below 1%."""

RESTORES = 2
"""Consecutive restarts from copies. If none gets past the step of the failure, the state itself may be the cause."""


class StateFault(Enum):
    """A fault of a failed replica's state, which rules out a restart from its copies."""

    DIVERGED = auto()
    """Its loss, gradients or parameters are not finite. An earlier copy can be finite and still lead there."""
    DIFFERS = auto()
    """Its global state is not that of its peers or of its checksums, or it is an outlier."""
    BAD_HOST = auto()
    """One of its hosts shows silent data corruption, so the replica needs other hosts."""
    COPY_LOST = auto()
    """The replica was to resume from a copy that not all of its ranks can read."""


class CopyLost(RuntimeError):
    """A replica cannot read its copy, and has no other state to resume from."""

    def __init__(self) -> None:
        super().__init__("its in-memory checkpoint is lost")


def automatic_interval(copy_seconds: float, step_seconds: float) -> int:
    """Return the steps between two copies, each of which delays training by ``copy_seconds``."""
    return max(1, math.ceil(copy_seconds / (TIME_SHARE * step_seconds)))


@dataclass(frozen=True, kw_only=True, slots=True)
class CopySchedule:
    """The steps after which a replica takes a copy.

    An automatic interval is aligned with the windows. A copy from before the last outer step is useless while peers are
    running, and restoring it after all replicas have failed undoes that outer step. So an interval shorter than a
    window is counted from the start of each window, and a longer interval is extended to the end of a window.
    """

    interval: int
    window: int = 0
    """Steps per window if the schedule is aligned with the windows, otherwise 0."""

    @classmethod
    def of(cls, fixed: int | None, automatic: int, *, window: int, has_peers: bool) -> CopySchedule:
        """Return the schedule for ``monarch.recovery.copy_interval``, or else one with at most the automatic rate.

        Args:
            automatic: the result of ``automatic_interval``.
            window: steps between two outer steps, or 0 if there are none.
        """
        if fixed:
            return cls(interval=fixed)
        if automatic > window:
            return cls(interval=automatic, window=window if has_peers else 0)
        # The copy at the end of a window is one of those that the window can afford.
        return cls(interval=math.ceil(window / (window // automatic)), window=window)

    def is_due(self, steps: int, *, window_ended: bool) -> bool:
        """Return whether a copy is due this many steps after the last."""
        passed = steps >= self.interval
        if not self.window:
            return passed
        return (passed and window_ended) if self.interval > self.window else (passed or window_ended)

    @property
    def mean_interval(self) -> float:
        """Steps per copy over many windows."""
        if not self.window:
            return self.interval
        return self.window * math.ceil(self.interval / self.window) / math.ceil(self.window / self.interval)


class StoreAddress(NamedTuple):
    """The address of a host's store."""

    host: str
    port: int


@dataclass(frozen=True, kw_only=True, slots=True)
class CopyLocation:
    """The hosts that keep the copies of one attempt of a replica."""

    writer: str
    """Random id of the attempt. A host may also hold copies of other attempts and of earlier runs."""
    stores: tuple[StoreAddress, ...]
    """The store of each host, in the order of the ranks."""
    copies: int = 0
    """Number of other hosts that keep each copy."""

    def holders(self, host: int) -> list[StoreAddress]:
        """Return the stores with the copies of a host's ranks: its own, then those of the next hosts."""
        return [self.stores[(host + offset) % len(self.stores)] for offset in range(1 + self.copies)]


@dataclass(slots=True)
class CopyRecord:
    """The copies from which a replica may restart."""

    location: CopyLocation | None = None
    missing_reason: str = "none was taken"
    """The reason why there is no location."""
    step: int = 0
    """Step of the newest copy."""
    outer_step: int = 0
    lineage: str = ""
    failures: int = 0
    """Number of consecutive failures. A copy of a later step than ``failed_at`` resets it."""
    failed_at: int = 0

    @property
    def history(self) -> tuple[int, str]:
        """The identity of the newest copy's global state."""
        return self.outer_step, self.lineage

    def note_copy(self, location: CopyLocation | None, step: int, outer_step: int, lineage: str) -> None:
        """Record a new copy."""
        self.location = location
        self.step = step
        self.outer_step = outer_step
        self.lineage = lineage
        if step > self.failed_at:
            self.failures = 0

    def note_failure(self, step: int, *, unusable: bool, host_lost: bool) -> None:
        """Record a failure, and forget the copies if they are incomplete or cannot be trusted any more."""
        self.failures = self.failures + 1
        self.failed_at = step
        if unusable:
            self.forget("may have caused the failure")
        elif host_lost and self.location is not None and not self.location.copies:
            self.forget("its host was lost")
        elif self.failures > RESTORES:
            self.forget(f"{RESTORES} restarts from it made no progress")

    def forget(self, reason: str) -> None:
        """Use the copies no more. The reason is shown if the replica needs a worse source."""
        if self.location is not None:
            self.location = None
            self.missing_reason = reason

    def turn_off(self) -> None:
        """Record that the replica takes no copies."""
        self.location = None
        self.missing_reason = "they are off"
