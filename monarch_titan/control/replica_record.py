"""What the controller keeps of a replica over all its attempts."""

from __future__ import annotations

from dataclasses import dataclass, field

from monarch_titan.control.contracts import Allocation, Failure, Replica
from monarch_titan.control.events import OuterStepCommitted, QuorumFormed, QuorumRequested, Report, TrainerFinished


@dataclass(slots=True)
class Attempt:
    """One life of a replica; what it still reports when it is over is of the past."""

    number: int = 0
    has_state: bool = False
    """Whether a peer can heal from it: true from the start and again once it has caught up."""
    forced_failure: Failure | None = None
    """Why it must not go on, although it could."""
    dismissed: bool = False
    """Whether it may leave, not being wanted any more, or not there."""
    moves: bool = False
    """Whether it has to leave its hosts soon."""
    asking: set[int] = field(default_factory=set)
    """Ranks that wait for a quorum."""
    behind: bool = False
    """Whether it has no state yet and has asked for a quorum that gives it one."""
    with_state: set[int] = field(default_factory=set)
    """Ranks that came out of a quorum with a state to give."""
    finished: dict[int, TrainerFinished] = field(default_factory=dict)
    """Ranks that have trained all steps and are held."""

    @property
    def votes(self) -> bool:
        """Whether its word counts when states are compared."""
        return self.has_state and self.forced_failure is None


@dataclass(slots=True)
class ReplicaRecord:
    """A replica's place in the run, over all its attempts."""

    replica_id: int
    ranks: int
    takes_outer_steps: bool = True
    hosts: Allocation | None = None
    """Where it runs, and where it will be respawned."""
    queued: bool = False
    """Whether it has asked for hosts and got none yet: nobody waits for it."""
    launched: bool = False
    """Whether any of its attempts has had hosts, and may have trained."""
    replica: Replica | None = None
    """What runs now."""
    attempt: Attempt = field(default_factory=Attempt)
    failures: int = 0
    """In a row, without getting on in between, see ``get_on``."""
    step: int = 0
    furthest: int = 0
    """The highest step that any attempt has got to."""
    wanted: bool = True
    """Whether it is to train; one that is not and still runs leaves after its next outer step."""
    joined: bool = True
    """Whether it counts among the replicas of which so many must live: one that joins later does once it has a state,
    until it has left."""
    lost: bool = False
    attending: bool = False
    """Whether it was sent into a quorum, held as it is, and is not back."""
    outer_step: int = 0
    """The last that a rank of it has committed."""
    committed: set[int] = field(default_factory=set)
    """Ranks that have taken an outer step since this was last cleared."""
    stepped_since_commit: bool = False
    """Whether it has begun anything since its last outer step: first it saves, if a checkpoint is due."""

    @property
    def sound(self) -> bool:
        """Whether it is neither given up nor about to be stopped, after which it may be."""
        return not self.lost and self.attempt.forced_failure is None

    @property
    def present(self) -> bool:
        """Whether it trains, or will as soon as it is up."""
        return (self.wanted and not self.lost and not self.queued) or self.replica is not None

    @property
    def held(self) -> bool:
        """Whether all ranks have trained all steps and wait, to the end."""
        held = len(self.attempt.finished) == self.ranks and self.attempt.forced_failure is None
        return self.replica is not None and held

    @property
    def outer_steps(self) -> set[int]:
        """The outer steps at which ranks are held: more than one while some have healed and others not yet said so."""
        return {report.outer_step for report in self.attempt.finished.values()}

    def take_step(self, step: int) -> None:
        """Note an inner step."""
        self.step, self.stepped_since_commit = step, True
        if self.takes_outer_steps:
            return
        self.attempt.has_state = True
        self.get_on(step)

    def get_on(self, step: int) -> None:
        """Note an outer step that it contributed to, or its own step where it takes none.

        What it trains again, from the same checkpoint, is nothing new: it may fail there for ever.
        """
        if step > self.furthest:
            self.furthest, self.failures = step, 0

    def take(self, report: Report) -> None:
        """Note what a rank of the present attempt reports."""
        now = self.attempt
        match report:
            case QuorumRequested():
                now.asking.add(report.rank)
                self.stepped_since_commit = True
                now.behind = now.behind or (now.number > 0 and not now.has_state)
            case QuorumFormed():
                now.asking.discard(report.rank)
                # Two replicas that need a state can form a quorum, and ask again.
                if report.has_state:
                    now.with_state.add(report.rank)
                now.has_state = now.has_state or len(now.with_state) == self.ranks
            case OuterStepCommitted():
                now.has_state = True
                self.committed.add(report.rank)
                self.stepped_since_commit = False
                self.outer_step = report.outer_step
            case TrainerFinished():
                now.has_state = True
                now.finished[report.rank] = report
        self.joined = self.joined or (self.wanted and now.has_state)

    def end_attempt(self) -> None:
        """Forget the attempt that is over. One that never had hosts has lost nothing."""
        self.attempt = Attempt(number=self.attempt.number + 1, has_state=self.queued and self.attempt.has_state)
        self.joined = self.joined and self.wanted
