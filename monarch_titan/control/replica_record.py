"""The controller's record of a replica across all its attempts."""

from __future__ import annotations

from dataclasses import dataclass, field

from monarch_titan.control.contracts import Allocation, Failure, Replica
from monarch_titan.control.copies import CopyRecord
from monarch_titan.control.events import (
    CopyKept,
    OuterStepCommitted,
    QuorumFormed,
    QuorumRequested,
    Report,
    SaveStarted,
    StateAdopted,
    StateServed,
    TrainerFinished,
)


@dataclass(frozen=True, kw_only=True, slots=True)
class Origin:
    """The saved state that a replica starts with, instead of healing."""

    step: int = 0
    """Step of the checkpoint, or 0 for the initial state. With ``from_copy``, the copy must be at least as new."""
    from_copy: bool = False


@dataclass(slots=True)
class Attempt:
    """One launch of a replica. Reports that arrive after it has ended are stale."""

    number: int = 0
    has_state: bool = False
    """Whether a peer can heal from it: true at the start of the run, and after healing."""
    origin: Origin | None = None
    """None if it heals."""
    launched: bool = False
    """Whether its processes have been told where their state comes from."""
    recalled: bool = False
    """Whether it has to start again, because all replicas return to a saved state."""
    forced_failure: Failure | None = None
    """Reason for the controller to stop the attempt although it still runs."""
    dismissed: bool = False
    """Whether it may leave, because the run scaled down or it moves to other hosts."""
    moves: bool = False
    """Whether it has to leave its hosts soon."""
    slow_windows: int = 0
    """Windows in a row in which it was slow, see ``control.slow.window_limits``."""
    speed: float = 1.0
    """Its speed in the last of them, as a share of the usual one."""
    gives_way: bool = False
    """Whether it is to leave because it stays slow, and a spare is ready."""
    expiring: bool = False
    """Whether the time limit of its hosts is so near that a checkpoint is due."""
    asking: set[int] = field(default_factory=set)
    """Ranks that wait for a quorum."""
    behind: bool = False
    """Whether it has no state yet and has requested a quorum to heal in."""
    overtaken: bool = False
    """Whether another replica has committed an outer step since this attempt was last in a quorum."""
    with_state: set[int] = field(default_factory=set)
    """Ranks that left a quorum with a state that peers can heal from."""
    addresses: dict[int, str] = field(default_factory=dict)
    """Rank -> address of its state server."""
    saving: set[int] = field(default_factory=set)
    """Steps of the checkpoints that it is writing in the background."""
    finished: dict[int, TrainerFinished] = field(default_factory=dict)
    """Ranks that have trained all steps and are held."""

    def begin_with(self, origin: Origin | None) -> None:
        """Choose the state that it starts with; None makes it heal."""
        self.origin, self.has_state = origin, origin is not None

    @property
    def changes_hosts(self) -> bool:
        """Whether it leaves after an outer step, to return on other hosts."""
        return self.moves or self.gives_way

    @property
    def votes(self) -> bool:
        """Whether its reports count when states are compared."""
        return self.has_state and self.forced_failure is None


@dataclass(slots=True, eq=False)
class ReplicaRecord:
    """The status of a replica across all its attempts."""

    replica_id: int
    ranks: int
    takes_outer_steps: bool = True
    hosts: Allocation | None = None
    """The replica's hosts, which a respawn reuses."""
    slow_hosts: bool = False
    """Whether it has left these hosts because it was slow there."""
    queued: bool = False
    """Whether it is queued for hosts. The run does not wait for a queued replica."""
    replica: Replica | None = None
    """The running processes, if any."""
    attempt: Attempt = field(default_factory=Attempt)
    copies: CopyRecord = field(default_factory=CopyRecord)
    failures: int = 0
    """Consecutive failures without progress, see ``note_progress``."""
    step: int = 0
    furthest: int = 0
    """The highest step that any attempt has reached."""
    wanted: bool = True
    """Whether it should train. An unwanted replica that still runs leaves after its next outer step."""
    joined: bool = True
    """Whether it counts towards the total from which the minimum number of live replicas is computed. A replica added
    by scaling counts from when it has a state until it leaves."""
    lost: bool = False
    probation: int = 0
    """Windows of the usual speed that it must train before it may be replaced, see ``control.slow.replacement``."""
    attending: bool = False
    """Whether it is held at the end and currently in a quorum to help its peers."""
    outer_step: int = 0
    """The last outer step that any of its ranks committed."""
    committed: set[int] = field(default_factory=set)
    """Ranks that have taken an outer step since this was last cleared."""
    stepped_since_commit: bool = False
    """Whether it has continued since its last outer step, which implies that a checkpoint due there has begun."""

    @property
    def has_state(self) -> bool:
        """Whether it has a state that peers can heal from, or starts with one."""
        return self.attempt.has_state and not self.lost

    @property
    def healthy(self) -> bool:
        """Whether it is neither given up nor about to be stopped, which could lead to giving it up."""
        return not self.lost and self.attempt.forced_failure is None

    @property
    def present(self) -> bool:
        """Whether it trains, or will as soon as it is up."""
        return (self.wanted and not self.lost and not self.queued) or self.replica is not None

    @property
    def held(self) -> bool:
        """Whether all ranks have finished training and wait at the end barrier."""
        held = len(self.attempt.finished) == self.ranks and self.attempt.forced_failure is None
        return self.replica is not None and held

    @property
    def outer_steps(self) -> set[int]:
        """Outer steps at which the ranks are held; several while only some ranks have reported healing."""
        return {report.outer_step for report in self.attempt.finished.values()}

    def take_step(self, step: int) -> None:
        """Record an inner step."""
        self.step, self.stepped_since_commit = step, True
        if self.takes_outer_steps:
            return
        self.note_progress(step)

    def note_progress(self, step: int) -> None:
        """Record an outer step that the replica contributed to, or an inner step if there are no outer steps.

        Steps repeated from the same checkpoint are not progress: the replica could fail there forever.
        """
        if step > self.furthest:
            self.furthest, self.failures = step, 0

    def take(self, report: Report) -> None:
        """Apply a report from a rank of the current attempt."""
        attempt = self.attempt
        match report:
            case QuorumRequested():
                attempt.asking.add(report.rank)
                self.stepped_since_commit = True
                attempt.behind = attempt.behind or (attempt.number > 0 and not attempt.has_state)
            case QuorumFormed():
                attempt.asking.discard(report.rank)
                attempt.overtaken = False
                # Two replicas without a state can form a quorum. They then request another.
                if report.has_state:
                    attempt.with_state.add(report.rank)
                attempt.has_state = attempt.has_state or len(attempt.with_state) == self.ranks
            case StateServed():
                attempt.addresses[report.rank] = report.address
            case StateAdopted():
                attempt.has_state, self.outer_step = True, report.outer_step
            case OuterStepCommitted():
                attempt.has_state = True
                self.committed.add(report.rank)
                self.stepped_since_commit = False
                self.outer_step = report.outer_step
            case CopyKept():
                self.copies.note_copy(report.location, report.step, report.outer_step, report.lineage)
            case SaveStarted():
                attempt.saving.add(report.step)
            case TrainerFinished():
                attempt.has_state = True
                attempt.finished[report.rank] = report
        self.joined = self.joined or (self.wanted and attempt.has_state)

    def end_attempt(self) -> None:
        """Advance to the next attempt. An attempt that never had hosts has lost no state."""
        ended, self.attempt = self.attempt, Attempt(number=self.attempt.number + 1)
        self.attempt.begin_with(ended.origin if self.queued else None)
        self.joined = self.joined and self.wanted
