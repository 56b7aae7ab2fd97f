"""The reports of trainers. Unlike events, they go only to the controller, and never into ``events.jsonl``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from monarch_titan.control.fingerprint import StateFingerprint
from monarch_titan.control.in_memory_checkpoint_rules import CopyLocation

FIRST_BATCHES = 8
"""The first batches of each shard, which are compared between shards."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainerReport:
    """Base of the messages that trainers send to the controller only."""

    replica: int
    attempt: int
    rank: int


@dataclass(frozen=True, kw_only=True, slots=True)
class AtStep(TrainerReport):
    """Rank 0 begins a step, or has loaded the state after the last one. A crash or a hang could not name its step."""

    step: int
    shard: int = 0
    batches: range = range(0)
    """The step's batches in the shard. Empty if the shard has ended, and in a run without peers."""


@dataclass(frozen=True, kw_only=True, slots=True)
class BatchesLoaded(TrainerReport):
    """Rank 0 begins with the state of a step, whose global parameters have these batches of each shard."""

    step: int
    committed: list[int]


@dataclass(frozen=True, kw_only=True, slots=True)
class QuorumRequested(TrainerReport):
    """This rank is about to request a quorum, which peers held at the end must join."""


@dataclass(frozen=True, kw_only=True, slots=True)
class WindowTimed(TrainerReport):
    """This rank has ended a window that is representative of its speed. The fields give its time by category."""

    outer_step: int
    """Outer steps before the window."""
    training_seconds: float
    """Time that the training of the whole window has taken, or would have."""
    user_seconds: float = 0.0
    saving_seconds: float = 0.0
    may_cut: bool = True
    """Whether its windows can end early."""
    cut: bool = False
    """Whether it has ended the window early because of a WindowLimit."""


@dataclass(frozen=True, kw_only=True, slots=True)
class QuorumFormed(TrainerReport):
    """This rank has its quorum."""

    has_state: bool
    """Whether peers can heal from the rank: it had a state already or has just healed."""
    outer_step: int | None = None
    """The outer step of that state, if the rank has one."""


@dataclass(frozen=True, kw_only=True, slots=True)
class StateServed(TrainerReport):
    """This rank's state server is ready for returning peers."""

    address: str


@dataclass(frozen=True, kw_only=True, slots=True)
class StateAdopted(TrainerReport):
    """This rank has loaded a state within a window, and all ranks of its replica have received theirs."""

    outer_step: int
    lineage: str


@dataclass(frozen=True, kw_only=True, slots=True)
class PositionSent(TrainerReport):
    """This rank enters an exchange at a position. Its peers may commit that, although it dies before it can tell."""

    shard: int
    batches: int
    data: Any


@dataclass(frozen=True, kw_only=True, slots=True)
class OuterStepCommitted(TrainerReport):
    """An outer step committed; the rank's data position belongs to it."""

    outer_step: int
    shard: int
    """The shard read in this window."""
    batches: int
    """Total batches drawn from this rank's slice of the shard."""
    data: Any
    """``state_dict()`` of the rank's dataloader there."""
    lineage: str
    """Identifies the outer steps that produced the state. Different lineages at one outer step mean different states.
    """


@dataclass(frozen=True, kw_only=True, slots=True)
class CopyKept(TrainerReport):
    """Rank 0 has a copy of this step in host memory, and all ranks have this copy or an earlier one."""

    step: int
    location: CopyLocation | None
    outer_step: int = 0
    lineage: str = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class SaveStarted(TrainerReport):
    """The replica has begun to write a checkpoint. ``CheckpointSaved`` or ``WriteFailed`` follows."""

    step: int


@dataclass(frozen=True, kw_only=True, slots=True)
class MembersDiffer(TrainerReport):
    """The members of a quorum have entered an exchange with different states. It does not commit."""

    outer_step: int
    """The last outer step that has committed."""
    members: dict[int, StateFingerprint]


@dataclass(frozen=True, kw_only=True, slots=True)
class ShardOpened(TrainerReport):
    """This replica has taken over a shard, and needs its newest data positions."""

    shard: int


@dataclass(frozen=True, kw_only=True, slots=True)
class BatchRead(TrainerReport):
    """This rank has drawn the first batch of a step."""

    shard: int
    number: int
    fingerprint: int
    loader: str
    """The dataloader's class, or the method that has its own data."""
    is_users: bool
    """Whether a user's code decides the position."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CodeRefused(TrainerReport):
    """A user's code cannot train as a replica, so no restart would help."""

    reason: str
    saves: bool = False
    """Whether the rank trains on, so that the run can save its work before it ends."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainerFinished(TrainerReport):
    """This rank has ended its training, and is held until the others have too."""

    step: int
    outer_step: int
    state: str
    """Hash of the rank's global parameters."""
    biases: str = ""
    """Hash of the routing biases of a synchronous replica. Empty if this rank's last passes had no update."""
    interrupted: bool = False
    """Whether an order or a lack of replicas ended it before its last step, rather than user code or the data."""
    is_stuck: bool = False
    """Whether it has stopped because no replica trains the run's last window."""
