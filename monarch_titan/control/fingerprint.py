"""The values that the members of an outer step compare, and the choice of the replicas that continue if they differ."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class StateFingerprint(NamedTuple):
    """One rank's summary of the state that all replicas share, as it enters an outer step."""

    attempt: int
    step: int
    """The inner step at which its window is planned to end."""
    lineage: int
    """Hash of the outer steps so far."""
    settings: int
    """Hash of the options of this outer step, including the momentum."""
    checksum: int
    """Checksum of the global parameters and the outer optimizer's state."""
    changed: bool = False
    """Whether the checksum has changed since the last outer step, which only a fault can cause."""
    healed: bool = False
    """Whether the state has just come from another member."""

    @property
    def shared(self) -> tuple[int, int, int, int]:
        """The fields that must be equal in all members."""
        return self.step, self.lineage, self.settings, self.checksum


def difference(members: Mapping[int, StateFingerprint]) -> str:
    """Name the most telling way in which members differ, or return "" if they are equal."""
    names = {"lineage": "history", "step": "step", "settings": "outer settings", "checksum": "global parameters"}
    return next((name for key, name in names.items() if len({getattr(each, key) for each in members.values()}) > 1), "")


def right_members(members: Mapping[int, StateFingerprint]) -> list[int]:
    """Return the replicas whose state continues, or none if the right state cannot be told from the wrong one.

    A state that has changed by itself is wrong. Of the others, the one with the most members wins, not counting those
    that have just healed to it. In a tie, any state may continue unless the same history led to different parameters.
    """
    groups: dict[tuple[int, ...], list[int]] = {}
    for replica, fingerprint in sorted(members.items()):
        groups.setdefault(fingerprint.shared, []).append(replica)
    intact = [group for group in groups.values() if not any(members[each].changed for each in group)]
    votes = [sum(not members[each].healed for each in group) for group in intact]
    tied = [group for group, count in zip(intact, votes, strict=True) if count == max(votes)]
    states = {(members[group[0]].lineage, members[group[0]].checksum) for group in tied}
    if not tied or len(states) > len({lineage for lineage, _ in states}):
        return []
    return max(tied, key=lambda group: members[group[0]].step)
