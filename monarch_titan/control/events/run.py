"""Events about the run as a whole: its start, its lighthouse, its size and its end."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from monarch_titan.control.events.base import OPTIONAL, Event, event_kind

TOO_FEW_REPLICAS = "too few replicas"
CODE_FAILS = "the code is to blame"
DATA_FAILS = "the data is to blame"
SIZE_CHANGES = "the replicas change their size"
"""The reasons of a ``RunEnding`` that no user has asked for."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunStarted(Event):
    """The controller is about to launch replicas."""

    dump_folder: str
    num_replicas: int
    min_replicas: int
    ranks_per_replica: int
    steps: int
    """Target number of inner steps per replica (``training.steps``)."""
    method: str
    """``none``, ``local_sgd`` or ``diloco``."""
    sync_steps: int
    device: str
    """``cpu``, ``cuda`` or another of TorchTitan's device types; on a cluster, the scheduler."""
    versions: dict[str, str]
    """Package name -> version, for torch, torchtitan, torchft, torchmonarch and monarch-titan from its 0.2.0 on."""
    spares: int = 0
    """Number of hot spares."""
    rank_tokens: int = 0
    """Tokens per step and rank; 0 in older files, and for models that take no tokens."""
    notes: list[str] = field(default_factory=list)
    """Notes on options whose effect may be surprising, one line each."""
    warnings: list[str] = field(default_factory=list)
    """Reasons why the model may not learn what the user intends, each with its remedy."""
    exportable: bool = True
    """Whether ``monarch-titan export`` can write the model for ``transformers``; true in older files."""
    run_id: str = ""
    """The id of the run, which stays the same when the run resumes from its checkpoints; empty in older files."""
    start_id: str = ""
    """The id of this start, as in its checkpoints' manifests; empty in older files."""
    step_tokens: int = 0
    """Tokens per step and replica, which its ranks need not divide; 0 where ``rank_tokens`` is, and in older files."""
    step_batches: int = 0
    """Batches per step and rank, as ``outer_step`` counts them; 0 in older files."""
    has_outer_steps: bool = True
    """False without fault tolerance; true in older files."""
    data_ends: bool = field(default=False, metadata={OPTIONAL: True})
    """Whether the run ends with its data, if that comes before ``steps``."""
    steps_are_limit: bool = field(default=False, metadata={OPTIONAL: True})
    """Whether ``steps`` is only a bound on one pass over the data, which the user has not set."""
    follows_change: bool = field(default=False, metadata={OPTIONAL: True})
    """Whether the command of the start before continues with this one, after a change of size."""
    planned_step_tokens: int = field(default=0, metadata={OPTIONAL: True})
    """``step_tokens`` at the full size, if the replicas have fewer hosts."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class LighthouseStarted(Event):
    """TorchFT's quorum server listens at ``address``, on its host's loopback; ``attempt`` counts its restarts."""

    address: str
    attempt: int
    pid: int
    host: str = ""
    """Name of the cluster host that runs it; empty in a local run."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class LighthouseFailed(Event):
    """The quorum server failed and restarts."""

    cause: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Resumed(Event):
    """A stopped run resumes from a checkpoint, or found no intact one (``step`` is 0).

    If the ranks find that checkpoint damaged, the run falls back to the previous one and logs ``Resumed`` again.
    """

    step: int
    outer_step: int
    replicas: list[int]
    """Replicas that have a checkpoint of this step. The others heal from them."""
    ignored: list[str]
    """Newer checkpoints that were skipped, with the reason, one line each."""
    notes: list[str] = field(default_factory=list)
    """Effects of options changed since the checkpoint was written, one line each."""
    tokens: int = 0
    """The tokens in the checkpoint's weights, over all phases; 0 if unknown."""
    parent: dict[str, Any] | None = field(default=None, metadata={OPTIONAL: True})
    """For a branch: the ``run`` and the ``step`` that it began with, and the ``tokens`` up to there."""
    repeated_steps: int = field(default=0, metadata={OPTIONAL: True})
    added_steps: int = field(default=0, metadata={OPTIONAL: True})
    """Both as in ``OuterStep``."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Restarted(Event):
    """All replicas have lost their training state, so the run resumes from the newest saved state."""

    source: str
    """``copies`` (in-memory checkpoints), or a ``checkpoint``, whose ``step`` is 0 if none had been written yet."""
    step: int
    outer_step: int
    replicas: list[int]
    """Replicas that load this state. The others heal from them."""
    stopped: list[int]
    """Replicas that were waiting to heal, and start again without having failed."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class Scaled(Event):
    """The target number of replicas changed."""

    from_replicas: int
    to_replicas: int
    reason: str
    """Source of the request."""


@event_kind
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
    """The signal's name, or ``weight damage`` with ``demo --damage``."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class CodeWarning(Event):
    """A user's code may train differently here than under torchrun. Reported once per start."""

    reason: str


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class ObserverFailed(Event):
    """An observer raised or fell behind and receives no more events. Training continues."""

    observer: str
    error: str
    continues: bool = field(default=False, metadata={OPTIONAL: True})
    """Whether only a part of it has failed, such as one tracker. It then receives further events."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunEnding(Event):
    """An early end was requested: all replicas save a checkpoint and stop after their current inner step."""

    reason: str
    """Source of the request, such as a signal."""


@event_kind
@dataclass(frozen=True, kw_only=True, slots=True)
class RunFinished(Event):
    """The last line of every run that could still write it."""

    status: str
    """``succeeded``, ``failed`` or ``interrupted``."""
    seconds: float
    reason: str = ""
