"""The sources from which a launched replica can get its state. ``training.recovery.recovery`` tries them in order.

A replica does not use its own copy if its host is lost and no other host has the copy, if it gets new hosts after
repeated failures, or if it has restarted from a copy twice without getting past the step that failed. With peers, it
also discards the copy if training is synchronous, if its state differed from theirs, or if its loss was not finite.

Without a usable copy it heals at the outer step if the window is nearly over, if no running peer can send its state, if
a peer already reads its data, if it has missed an outer step with a fixed global batch, or if ``heal_within_window`` is
off.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, TypeAlias

from monarch_titan.control.in_memory_checkpoint_rules import CopyLocation


@dataclass(frozen=True, kw_only=True, slots=True)
class OwnCopy:
    """The copies of an earlier attempt. If peers are running, a copy must have their global state."""

    name: ClassVar[str] = "own copy"

    location: CopyLocation
    min_step: int = 0
    """Step of the oldest copy that may be used. Earlier copies are older than a checkpoint."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PeerCopy:
    """The copies of another replica, which need not be alive. A copy must have the global state of the peers."""

    name: ClassVar[str] = "peer's copy"

    replica: int
    location: CopyLocation
    restart_step: int | None = None
    """If all replicas restart from copies, and no peer can tell its state yet: the step of this peer's newest copy."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PeerSource:
    """Running replicas. They tell their progress, and take a snapshot on request."""

    name: ClassVar[str] = "peer"

    addresses: dict[int, dict[int, str]]
    """Replica -> rank -> address of its state server, in order of preference."""


@dataclass(frozen=True, slots=True)
class NextQuorum:
    """Healing from a member of the next quorum, at its outer step."""

    name: ClassVar[str] = "outer step"


@dataclass(frozen=True, slots=True)
class CheckpointSource:
    """The replica's checkpoint. Step 0 stands for the initial state."""

    step: int = 0
    heirs: tuple[int, ...] = ()
    """The replicas that load this step from another's checkpoint."""

    @property
    def name(self) -> str:
        return "checkpoint" if self.step else "initial state"


Source: TypeAlias = OwnCopy | PeerCopy | PeerSource | NextQuorum | CheckpointSource


@dataclass(frozen=True, slots=True)
class RecoverySources:
    """The sources of one launch."""

    order: tuple[Source, ...] = (CheckpointSource(),)
    """The newest state comes first."""
    missing: dict[str, str] = field(default_factory=dict)
    """Name of a source -> the reason why it is not on the list."""

    @property
    def heals(self) -> bool:
        """Whether the replica needs the state of its peers before it trains."""
        return NextQuorum() in self.order

    @property
    def saved(self) -> CheckpointSource | None:
        """The state that TorchTitan has to load or build, if that is one of the sources."""
        return next((source for source in self.order if isinstance(source, CheckpointSource)), None)

    @property
    def load_step(self) -> int | None:
        """Step of the checkpoint to load, if any. A healing replica loads none: it may have been deleted by now."""
        saved = self.saved
        if saved is None:
            return None
        return saved.step or None

    @property
    def heirs(self) -> tuple[int, ...]:
        return () if self.saved is None else self.saved.heirs

    def peers(self, rank: int) -> dict[int, str]:
        """Return replica -> address of a rank's counterpart, for the running peers."""
        lists = (source.addresses for source in self.order if isinstance(source, PeerSource))
        return {peer: ranks[rank] for addresses in lists for peer, ranks in addresses.items()}
