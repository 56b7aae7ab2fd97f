"""The status that a rank publishes to returning replicas, and the decisions that they derive from it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum, auto

MIN_REMAINING_SECONDS = 2.0
"""Shortest rest of a window that is worth training. With less, a replica heals in the quorum."""

NOTICE_SECONDS = (0.1, 0.4, 1.0, 2.0)
"""For each attempt to heal, the time that its request gets to reach all ranks of the peer."""

LEAD_SECONDS = 0.5
"""Head start of a replica that missed the last quorum. The lighthouse does not wait for such a replica."""

WINDOW_OVER = "the window is nearly over"
SHARD_TAKEN = "a peer reads its data until the next outer step"


class WindowActivity(StrEnum):
    """A rank's place in the cycle of a window."""

    TRAINING = auto()
    WAITING = auto()
    """Waiting for a quorum, which a peer can still join."""
    EXCHANGING = auto()
    """In a quorum that has formed, until its outer step commits or fails."""
    FINISHING = auto()
    """In the last step of the run, or past it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PeerStatus:
    """The progress of a rank that has a state."""

    activity: WindowActivity
    outer_step: int
    lineage: str
    step: int
    """The last inner step that it has started."""
    quorum_step: int
    """The inner step after which it requests the next quorum."""
    step_seconds: float | None
    """Typical duration of a step; None until one is measured."""
    readers: list[int]
    """Shard -> replica that reads it."""
    members: list[int]
    """Replicas of the last quorum in rank order; empty before the first quorum."""
    following: bool = False
    """Whether it has rejoined in this window and skips steps to keep up."""
    snapshot: int | None = None
    """Step of the snapshot that is reserved or being read, if any."""
    address: str = ""
    """Address of its state server on the data network."""

    def waits_for(self, replica: int) -> bool:
        """Return whether the next quorum waits for a restarted replica, because it was a member of the last one."""
        return not self.members or replica in self.members


def newest(statuses: Mapping[int, PeerStatus]) -> dict[int, PeerStatus]:
    """Return the statuses of the peers at the highest outer step."""
    outer_step = max((status.outer_step for status in statuses.values()), default=0)
    return {peer: status for peer, status in statuses.items() if status.outer_step == outer_step}


def slowest(statuses: Iterable[PeerStatus]) -> PeerStatus | None:
    """Return the peer that reaches the quorum last. A peer that follows others counts only if all do."""
    return min(
        statuses, key=lambda each: (each.following, each.activity is WindowActivity.WAITING, each.step), default=None
    )


def obstacle(peer: PeerStatus, replica: int, *, fixed_batch: bool) -> str:
    """Return the reason why a returning replica should not enter a peer's window, or an empty string."""
    if peer.readers[replica] != replica:
        return SHARD_TAKEN
    if fixed_batch and not peer.waits_for(replica):
        return "the peers have divided the fixed global batch among themselves"
    if peer.activity is not WindowActivity.TRAINING or not peer.step_seconds:
        return WINDOW_OVER
    return WINDOW_OVER if (peer.quorum_step - peer.step - 1) * peer.step_seconds < MIN_REMAINING_SECONDS else ""


def snapshot_step(source: PeerStatus, *, notice: float, transfer: float = 0.0) -> int | None:
    """Return the step before which a peer should take its snapshot, or None if healing in the quorum is better.

    Args:
        notice: seconds that the request may need to reach all ranks of the peer.
        transfer: expected seconds of the transfer.
    """
    assert source.step_seconds, "the peer has no obstacle"
    step = source.step + 1 + int(notice / source.step_seconds)
    if (source.quorum_step - step) * source.step_seconds < MIN_REMAINING_SECONDS + transfer:
        return None
    return source.snapshot or step


def step_to_reach(peer: PeerStatus, replica: int) -> int:
    """Return the step that a returning replica must count as done to reach the quorum no later than a peer."""
    if peer.activity is not WindowActivity.TRAINING or peer.waits_for(replica):
        return peer.step
    lead = math.ceil(LEAD_SECONDS / (peer.step_seconds or LEAD_SECONDS))
    return max(peer.step, min(peer.step + lead, peer.quorum_step))


def is_worth_waiting(peer: PeerStatus, step: int) -> bool:
    """Return whether a replica that trains all steps after ``step`` adds more of them than its peers lose meanwhile."""
    others = len(peer.members or peer.readers) - 1
    return others * (peer.step - step) <= peer.quorum_step - step
