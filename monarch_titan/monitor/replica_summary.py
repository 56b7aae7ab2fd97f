"""The state of one replica and its failures, as ``RunSummary`` keeps them."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from monarch_titan.control import events
from monarch_titan.monitor.formats import first_line


class ReplicaStatus(Enum):
    """The state of a replica or spare. The value is the text shown to users."""

    STARTING = "starting"
    TRAINING = "training"
    HEALING = "healing"
    WAITING = "waiting for peers"
    BEHIND = "waits to heal"
    READY = "ready"
    FINISHED = "finished"
    RESPAWNING = "respawning"
    REALLOCATING = "reallocating"
    STOPPED = "stopped"
    LOST = "lost"
    LEFT = "left"


QUIET_SECONDS = 60.0
QUIET_INTERVALS = 3
"""A replica has no present speed once it has logged no step for both these seconds and this many of its intervals."""

SHARING = {ReplicaStatus.TRAINING, ReplicaStatus.WAITING, ReplicaStatus.FINISHED, ReplicaStatus.STOPPED}
ALIVE = {ReplicaStatus.STARTING, ReplicaStatus.BEHIND, ReplicaStatus.TRAINING, ReplicaStatus.HEALING}
AFTER_FAILURE = {
    "respawn": ReplicaStatus.RESPAWNING,
    "reallocate": ReplicaStatus.REALLOCATING,
    "give up": ReplicaStatus.LOST,
}


@dataclass(kw_only=True, slots=True)
class FailureSummary:
    """One failure of a replica and its recovery."""

    event: events.ReplicaFailed
    since: float
    """Epoch seconds of the injected fault, or of the failure when there was none."""
    injected: bool
    peers: events.OuterStep | None = None
    """The first outer step that another replica committed afterwards."""
    started: float | None = None
    """Epoch seconds when its processes were up again."""
    back: float | None = None
    """Epoch seconds of the first outer step the replica committed afterwards."""

    @property
    def cause(self) -> str:
        return first_line(self.event.cause)

    @property
    def recovery_seconds(self) -> float | None:
        """Seconds from the fault until the replica has rejoined its peers; None while it has not come back."""
        return None if self.back is None else self.seconds_until(self.back)

    def seconds_until(self, time: float) -> float:
        return max(0.0, time - self.since)

    def recovery_phrase(self, back: float) -> str:
        """Describe a return at an epoch time, as in ``back 2.1 s after the fault``."""
        return f"back {self.seconds_until(back):.1f} s after {'the fault' if self.injected else 'its failure'}"


@dataclass(kw_only=True, slots=True)
class ReplicaSummary:
    """The status of one replica."""

    replica: int
    state: ReplicaStatus = ReplicaStatus.STARTING
    attempts: int = 0
    step: int = 0
    loss: float | None = None
    loss_step: int = 0
    """The step at which ``loss`` was measured."""
    newest: events.Step | None = None
    update_norm: float | None = None
    """Norm of the replica's update in its last committed outer step."""
    waiting_seconds: float = 0.0
    """Time for which it has waited for its peers before outer steps."""
    reports_from: int = 0
    """The first step trained since the replica last healed, or since the last window that it ended early."""
    tokens: int = 0
    """Tokens trained in all attempts, including tokens lost to failures."""
    outer_step: int = 0
    """Number of the last outer step it committed."""
    outer_steps: int = 0
    """Outer steps that it committed itself: less than ``outer_step`` when it missed some."""
    outer_failures: int = 0
    """Outer steps that it took part in and that did not commit."""
    sums_refused: int = 0
    """Number of ``outer_failures`` whose sum was wrong or had an outlier."""
    failures: list[FailureSummary] = field(default_factory=list)
    heals: bool = False
    """Whether its current or next attempt starts without a state."""
    healed: bool = False
    """Whether the state came from a peer since the last committed outer step."""
    source: events.SourceUsed | None = None
    """The source of its state, until the note about its return has named it."""
    faults: list[events.FaultInjected] = field(default_factory=list)
    """Injected faults not yet matched to a failure."""
    recent_tokens: float = 0.0
    recent_seconds: float = 0.0
    hosts: list[str] = field(default_factory=list)
    """Host of each rank."""
    has_left: bool = False
    """Whether it has left the run at any time, as for scaling or for other hosts."""
    repeated_steps: int = 0
    went_back: int = 0
    """The steps by which its last outer step has taken it back."""
    windows_cut: int = 0
    """Windows that it has ended early because it was slow."""
    steps_cut: int = 0
    """Steps that it has left out by ending windows early."""
    last_cut: int | None = None
    """The outer step of the last window that it ended early."""

    @property
    def name_with_hosts(self) -> str:
        """Such as ``replica 1 on node7``."""
        hosts = ", ".join(dict.fromkeys(self.hosts))
        return f"replica {self.replica}" + (f" on {hosts}" if hosts else "")

    @property
    def open_failures(self) -> list[FailureSummary]:
        """Failures that it has not come back from, oldest first."""
        return [failure for failure in self.failures if failure.back is None]

    @property
    def tokens_per_second(self) -> float | None:
        """Throughput over the last few steps of this attempt; None unless it trains."""
        is_known = self.state is ReplicaStatus.TRAINING and self.recent_seconds > 0
        return self.recent_tokens / self.recent_seconds if is_known else None

    def has_logged_recently(self, now: float) -> bool:
        step = self.newest
        return step is not None and now - step.time <= max(QUIET_SECONDS, QUIET_INTERVALS * step.seconds)
