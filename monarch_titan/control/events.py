"""What happened in a run: the dataclasses behind ``events.jsonl``.

Every line of ``events.jsonl`` is one :class:`Event` as a JSON object with ``time`` (seconds since the epoch,
float) and ``event`` (the class name in snake case) followed by the fields below. Fields are only ever added,
never renamed or removed, because other tools read them. Steps count from 1, ranks and replicas from 0.

Trainers also send :class:`Report` objects, which the controller needs and which never reach the file. It is a long
file because it is the one list of all that can happen.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import math
import re
import time
from dataclasses import dataclass, field
from typing import Any, ClassVar


@dataclass(frozen=True, kw_only=True, slots=True)
class Event:
    """Base of everything written to ``events.jsonl``."""

    kinds: ClassVar[dict[str, type[Event]]] = {}

    time: float = field(default_factory=time.time)
    """Seconds since the epoch, taken where the event happened."""


def _kind(cls: type[Event]) -> type[Event]:
    """Register an event class under its name in snake case."""
    Event.kinds[re.sub(r"(?<!^)(?=[A-Z])", "_", cls.__name__).lower()] = cls
    return cls


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunStarted(Event):
    """The controller is about to launch replicas."""

    dump_folder: str
    num_replicas: int
    min_replicas: int
    ranks_per_replica: int
    steps: int
    """Inner steps each replica is to take (``training.steps``)."""
    method: str
    """``none``, ``local_sgd`` or ``diloco``."""
    sync_steps: int
    device: str
    """``cpu``, ``cuda`` or what TorchTitan calls the accelerator; on a cluster, its scheduler."""
    versions: dict[str, str]
    """Package name -> version, for torch, torchtitan, torchft and torchmonarch."""
    spares: int = 0
    """Hot spares that are kept."""
    rank_tokens: int = 0
    """Tokens of a step for each rank; 0 in older files, and where the model takes none."""
    notes: list[str] = field(default_factory=list)
    """Options that were applied and may not do what they seem to, a line each."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class LighthouseStarted(Event):
    """TorchFT's quorum server answers at ``address``; ``attempt`` counts its restarts."""

    address: str
    attempt: int
    pid: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class LighthouseFailed(Event):
    """The quorum server is gone; it is started again at the same address."""

    cause: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Resumed(Event):
    """A run that had been stopped goes on from a checkpoint, or had none that was whole (``step`` is 0)."""

    step: int
    outer_step: int
    replicas: list[int]
    """Those that have a part of it; the others heal from them."""
    ignored: list[str]
    """Newer checkpoints that were not used, and why, a line each."""
    notes: list[str] = field(default_factory=list)
    """What follows from options that were changed since the checkpoint was written, a line each."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaStarted(Event):
    """All trainer processes of one attempt of a replica are up."""

    replica: int
    attempt: int
    """0 for the first launch, then one more for every relaunch."""
    pids: dict[int, int]
    """Rank -> process id on its host."""
    actor_pid: int
    """Process id of the ReplicaActor, which drives them."""
    spare: int | None = None
    """The hot spare that they were until now, if they were one."""
    hosts: list[str] = field(default_factory=list)
    """Name of each rank's host."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaBehind(Event):
    """A replica that was relaunched is up and waits for its peers' next outer step, to take their state in it."""

    replica: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareStarted(Event):
    """All trainer processes of a hot spare are up; they build themselves now."""

    spare: int
    """From 0 to ``monarch.spares`` - 1. One that takes a replica's place is followed by another of its number."""
    pids: dict[int, int]
    """Rank -> process id on its host."""
    actor_pid: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareReady(Event):
    """A hot spare has built its model and waits for the place of a replica."""

    spare: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class SpareFailed(Event):
    """A hot spare stopped before it had a place."""

    spare: int
    rank: int | None
    """The rank that failed first; None when no single rank is known."""
    cause: str
    log: str
    """Path of the log to read, relative to the dump folder."""
    action: str
    """What follows: ``respawn`` or ``give up``, then the run goes on without this spare."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Step(Event):
    """One inner step, reported every ``metrics.log_freq`` steps."""

    replica: int
    step: int
    loss: float
    """Mean over the tokens of all ranks of the replica; ``null`` in the file when it is not finite."""
    tokens: int
    """Tokens trained by all ranks of the replica since its previous ``step`` event."""
    seconds: float
    """Wall time since the previous ``step`` event of this attempt."""
    memory: float = 0.0
    """GiB that the first rank had in use at most since then: of its accelerator, or in all on a CPU."""
    float8: dict[str, dict[str, float]] = field(default_factory=dict)
    """Path of ``[float8_comm]`` inside the replica -> ``bytes`` that the first rank sent in FP8 since the previous
    ``step`` event, ``plain_bytes`` that they were in their own dtype, and the ``seconds`` it took."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Validation(Event):
    """A replica has validated the parameters that it has after a step (``validator.enable``)."""

    replica: int
    step: int
    loss: float
    """Mean over the tokens that were validated; ``null`` in the file when it is not finite."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Metrics(Event):
    """What a trainer of one's own has measured, on one rank."""

    replica: int
    step: int
    values: dict[str, float]


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RowsLeftOut(Event):
    """A rank has left out documents that are unusable. Others may tell of the same ones."""

    replica: int
    rows: list[int]
    """Their places among all documents, in the order of the files."""
    more: int
    """How many more there were since the last such event."""
    why: list[str]
    """File, line and what is wrong, of the first few."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsAwaited(Event):
    """A job has no hosts yet, for another reason than before."""

    job: str
    """Its name, that of the replica or spare which it was submitted for."""
    number: str
    """What its scheduler calls it."""
    reason: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsLent(Event):
    """A replica or spare has the hosts of a job."""

    job: str
    number: str
    hosts: list[str]
    devices: list[str] = field(default_factory=list)
    """What each host has, such as ``8 x MI325X``; empty where nobody has looked."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class HostsLeftOut(Event):
    """No replica is to get these hosts from now on."""

    hosts: list[str]
    reason: str = "a replica failed there again and again"


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Quorum(Event):
    """A quorum was formed, seen by rank 0 of ``replica``."""

    replica: int
    quorum_id: int
    participants: int
    """Replicas in the quorum."""
    healing: bool
    """True when this replica took its state from a peer in this quorum."""
    seconds: float
    """Wall time from asking to having it, healing included."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class OuterStep(Event):
    """One synchronisation across replicas, seen by rank 0 of ``replica``."""

    replica: int
    outer_step: int
    """Number of outer steps committed, this one included when ``committed``."""
    step: int
    """Inner step at which it happened."""
    participants: int
    committed: bool
    contributed: bool
    """False when this replica had just healed and gave nothing to the average."""
    seconds: float
    """From the first byte sent to the new parameters in place."""
    bytes: int
    """Payload of all ranks of this replica: what the all-reduce was given, or what they have sent in FP8."""
    error: str | None = None
    """Why it was not committed."""
    first_batch: int = 0
    """Batches of ``shard`` that had been drawn for rank 0 when its window began."""
    training_seconds: float = 0.0
    """That rank 0 has trained since the outer step before, waits for peers left out."""
    seen_batches: list[int] = field(default_factory=list)
    """Shard -> batches of rank 0's part of it that the global parameters have seen now."""
    shard: int | None = None
    """That the window is of: ``replica``'s own, or that of one that stays away."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaState(Event):
    """Hashes of one rank's state, to compare replicas bit for bit (``monarch.compare_replicas``)."""

    replica: int
    rank: int
    outer_step: int
    step: int
    healed: bool
    """True when the state before this outer step came from a peer."""
    global_parameters: str
    outer_optimizer: str
    optimizer: str
    """Adam's moments and step counts as they entered the outer step."""
    lr: float


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicasDiffer(Event):
    """Replicas have committed different states in one outer step."""

    outer_step: int
    rank: int
    right: list[int]
    """Those that go on; the others heal from them. Empty where nobody can tell who is right, and the run fails."""
    wrong: list[int]


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaSlow(Event):
    """A replica has kept its peers waiting in two windows in a row (``monarch.recovery.straggler_factor``)."""

    replica: int
    outer_step: int
    seconds: float
    """That it trained for this outer step."""
    others: float
    """Median of its peers."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class WriteFailed(Event):
    """Something could not be written, and training goes on without it."""

    replica: int | None
    """Whose checkpoint or metrics it was; None for ``events.jsonl``."""
    step: int
    """That the checkpoint is of; 0 for what is no checkpoint."""
    error: str
    again: bool = False
    """Whether it is tried again, as the last checkpoint of a run is."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaFailed(Event):
    """A replica stopped before its end."""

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
    """What follows: ``respawn``, ``reallocate`` or ``give up``."""
    last_lines: list[str] = field(default_factory=list)
    """With which the log ended."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaLost(Event):
    """A replica was given up; the run goes on while ``min_replicas`` live."""

    replica: int
    failures: int
    cause: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaLeft(Event):
    """A replica that is not wanted any more was stopped; its place in the data is kept."""

    replica: int
    attempt: int
    """The one that has ended."""
    moves: bool = False
    """Whether it is wanted, but on other hosts: the time of its own is nearly up."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Scaled(Event):
    """Another number of replicas is wanted from now on."""

    from_replicas: int
    to_replicas: int
    reason: str
    """Who wanted it."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaFinished(Event):
    """A replica has trained all its steps and waits for its peers."""

    replica: int
    step: int
    outer_step: int


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class FaultInjected(Event):
    """A signal was sent on purpose (``monarch.faults``)."""

    replica: int | None
    """None for the lighthouse."""
    rank: int | None
    """None for the lighthouse and for the actor of a replica."""
    step: int
    pid: int
    signal: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ObserverFailed(Event):
    """An observer of events has raised or kept nobody's pace, and is shown no more of them; training goes on."""

    observer: str
    error: str


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunEnding(Event):
    """All replicas are to end early: after their next outer step, with a last checkpoint."""

    reason: str
    """Such as the signal that asked for it."""


@_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunFinished(Event):
    """The last line of every run that could still write it."""

    status: str
    """``succeeded``, ``failed`` or ``interrupted``."""
    seconds: float
    reason: str = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class Report:
    """Base of what trainers tell the controller and nobody else."""

    replica: int
    attempt: int
    rank: int


@dataclass(frozen=True, kw_only=True, slots=True)
class QuorumRequested(Report):
    """This rank is about to ask for a quorum; peers held at the end must attend."""


@dataclass(frozen=True, kw_only=True, slots=True)
class QuorumFormed(Report):
    """This rank has its quorum."""

    has_state: bool
    """Whether it has a state to give, its own or one that it has just taken."""


@dataclass(frozen=True, kw_only=True, slots=True)
class OuterStepCommitted(Report):
    """An outer step committed; the rank's data position belongs to it."""

    outer_step: int
    shard: int
    """That the window was of."""
    batches: int
    """Batches of this rank's part of it that have been drawn since the beginning."""
    data: Any
    """``state_dict()`` of the rank's dataloader there."""
    lineage: str
    """By which outer steps the state came about: where two differ after one outer step, so do the states."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainerFinished(Report):
    """This rank has trained all its steps and is held until the others have too."""

    step: int
    outer_step: int
    state: str
    """Hash of the rank's global parameters."""


@functools.cache
def _fields(cls: type[Event]) -> frozenset[str]:
    return frozenset(field.name for field in dataclasses.fields(cls))


def to_json(event: Event) -> str:
    """One line of ``events.jsonl``, without the newline."""
    name = next(name for name, cls in Event.kinds.items() if cls is type(event))
    body: dict[str, Any] = dataclasses.asdict(event)
    # JSON has no NaN, which a loss can be.
    body = {
        key: None if isinstance(value, float) and not math.isfinite(value) else value for key, value in body.items()
    }
    return json.dumps({"time": round(body.pop("time"), 3), "event": name, **body})


def from_json(line: str) -> Event:
    """Read back one line of ``events.jsonl``. Raises ValueError for an event this version does not know."""
    body = json.loads(line)
    cls = Event.kinds.get(name := body.pop("event"))
    if cls is None:
        raise ValueError(f"unknown event {name!r}; this version knows {', '.join(Event.kinds)}.")
    known = _fields(cls)
    body = {key: value for key, value in body.items() if key in known}
    if body.get("loss", 0.0) is None:
        body["loss"] = math.nan
    if "pids" in body:
        body["pids"] = {int(rank): pid for rank, pid in body["pids"].items()}
    return cls(**body)
