"""Events about replicas and hot spares: their starts, failures and recoveries."""

from __future__ import annotations

from dataclasses import dataclass, field

from monarch_titan.control.events.base import Event, event_kind

OWN_STATE = "own state"
"""Key of ``SourceUsed.passed_over`` if a returned replica has missed its peers' outer step and heals again."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaStarted(Event):
    """All trainer processes of one attempt of a replica are up."""

    replica: int
    attempt: int
    """Number of restarts so far; 0 for the first launch."""
    pids: dict[int, int]
    """Rank -> process id on its host."""
    actor_pid: int
    """Process id of the ReplicaActor, which drives the trainers."""
    spare: int | None = None
    """The hot spare that provided these processes, if any."""
    hosts: list[str] = field(default_factory=list)
    """Name of each rank's host."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaBehind(Event):
    """A restarted replica is up and waits to heal at its peers' next outer step."""

    replica: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaRejoined(Event):
    """A restarted replica has a state again and trains the rest of its peers' window."""

    replica: int
    outer_step: int
    """The last committed outer step."""
    step: int
    """Inner step after which it continues."""
    source: int | None
    """The peer that it healed from; None if it restored its own in-memory checkpoint."""
    transport: str = ""
    """How rank 0's state was transferred: ``memory`` on the same host, ``tcp`` or ``rdma``. Empty in files of
    monarch-titan 0.1.0."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SourceUsed(Event):
    """A restarted or added replica has loaded its training state, from the first of its sources that was usable."""

    replica: int
    source: str
    """``own copy`` or ``peer's copy`` (an in-memory checkpoint), ``peer`` (a snapshot that a peer took on request),
    ``outer step`` (healing in a quorum), ``checkpoint`` or ``initial state``."""
    step: int
    """Inner step of that state."""
    peer: int | None = None
    """The replica that provided the state, if ``source`` is ``peer's copy`` or ``peer``."""
    transport: str = ""
    """As in ``replica_rejoined``; empty for ``checkpoint`` and ``initial state``."""
    passed_over: dict[str, str] = field(default_factory=dict)
    """Better source -> why it was not used, as in ``{"own copy": "its host was lost"}``. The best comes first."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class TransportLimited(Event):
    """A replica cannot use RDMA hardware, which ``monarch.state_transport`` asks for or its host seems to have."""

    replica: int
    reason: str
    """A whole sentence without its full stop: the cause, and the transport that snapshots use instead."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CopyRestored(Event):
    """A restarted replica has loaded its own in-memory checkpoint."""

    replica: int
    step: int
    """Step of that checkpoint. The replica trains again on the batches after it."""
    outer_step: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CopiesOff(Event):
    """A replica trains without in-memory checkpoints until its next restart."""

    replica: int
    reason: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaSlow(Event):
    """A replica keeps its peers waiting (``monarch.recovery.straggler_factor``, and see "Slow replicas")."""

    replica: int
    outer_step: int
    seconds: float
    """Time that the replica has spent on ``cause`` before this outer step. Training time is extrapolated to the whole
    window."""
    others: float
    """Time that its peers usually spend on ``cause``."""
    cause: str = "training"
    """``training``, ``user code`` (callbacks, loggers and validation) or ``saving``."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaReplaced(Event):
    """A replica that stays slow is replaced by a spare."""

    replica: int
    speed: float
    """The replica's speed in the last window, as a fraction of its peers' speed."""
    windows: int
    """Windows in a row in which it was slow."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaFailed(Event):
    """A replica failed before it finished."""

    replica: int
    attempt: int
    rank: int | None
    """The rank that failed first; None when no single rank is known."""
    step: int
    """Last inner step that the replica had reported."""
    cause: str
    log: str
    """Path of the log to read, relative to the dump folder."""
    action: str
    """Next action: ``respawn``, ``reallocate`` or ``give up``."""
    last_lines: list[str] = field(default_factory=list)
    """Last lines of the log."""
    blame: str = ""
    """What this failure and the earlier ones prove: ``code``, ``data``, ``outage`` or ``host``; else empty."""
    awaits_peer: bool = False
    """Whether it restarts only once a peer has tried the batch at which it keeps failing."""
    place: str = ""
    """The step or the batch that has now failed more than once, such as ``batch 28 of shard 1``; else empty."""
    suspect: str = ""
    """The likely cause of that: ``code`` for a step, ``data`` for a batch."""
    seconds_left: float = 0.0
    """The run gives up if ``place`` still fails after this time; with 0, after a few more tries."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RepeatEnded(Event):
    """The ``place`` of a ``replica_failed`` will not end the run."""

    place: str
    outcome: str
    """``trained``, ``outage`` if one explains the failures, or ``untrained`` if the run has reached its last step."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaLost(Event):
    """A replica was given up. The run continues while ``min_replicas`` are alive."""

    replica: int
    failures: int
    cause: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaLeft(Event):
    """A replica that is no longer wanted, or that moves or is replaced, was stopped. Its data position is kept."""

    replica: int
    attempt: int
    """The attempt that ended."""
    moves: bool = False
    """Whether the replica restarts on other hosts because its own are near their time limit."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaFinished(Event):
    """A replica has trained all its steps and waits for its peers."""

    replica: int
    step: int
    outer_step: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class OnEndMissed(Event):
    """``on_end`` has never returned in some replicas. The run fails, unless they were given up before its last step."""

    replicas: list[int]
    callbacks: list[str]
    """The import paths of the callbacks that have that method."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareStarted(Event):
    """All trainer processes of a hot spare are up and start building the model."""

    spare: int
    """Index from 0 to ``monarch.spares`` - 1. When a spare replaces a replica, a new spare reuses its index."""
    pids: dict[int, int]
    """Rank -> process id on its host."""
    actor_pid: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareReady(Event):
    """A hot spare has built its model and is ready to replace a replica."""

    spare: int


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareFailed(Event):
    """A hot spare failed before it was assigned to a replica."""

    spare: int
    rank: int | None
    """The rank that failed first; None when no single rank is known."""
    cause: str
    log: str
    """Path of the log to read, relative to the dump folder."""
    action: str
    """Next action: ``respawn``, or ``give up``, after which the run continues without this spare."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareLeft(Event):
    """A spare that was started for a slow replica has taken its place, or is no longer needed."""

    spare: int
