"""Counts the steps that replicas have missed, and decides when the run makes up for them.

A *position* is a place in the plan: that of the learning-rate schedule, where the run has the tokens of so many steps
of all planned replicas. Each member adds its trained steps to the outer step's sum, so all reach the same count. Once a
whole window is missing, the position goes back by a window, and the weights stay. The rest is repeated at the end.

Steps are counted, and not batches: a trainer may ramp up its batch, or read data of its own. A replica whose data has
ended misses its steps too, so its peers train on until the plan is met or all data has ended.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

ROUNDING = 1e-3
"""Thirds of a step do not add up exactly."""

MAX_EMPTY_ENDS = 3
"""A run fails once no replica has trained its last window this often in a row."""


class MemberWork(NamedTuple):
    """A member's row in the sum. That of an absent replica has zeros."""

    planned: float
    """The replicas that the run plans with, as far as this member has heard."""
    position: float
    trained: float
    """Its steps that no outer step has counted. With a fixed global batch, one step may count as several."""


class WindowWork(NamedTuple):
    """The work of all members of an outer step."""

    position: int
    trained: float
    planned: int
    """The replicas that should have trained."""
    with_data: int
    """The members that have data for the next window."""
    ends_shard: bool = False

    @classmethod
    def of(
        cls, rows: Sequence[MemberWork], readers: Collection[int], *, is_dropped: bool, ends_shard: bool
    ) -> WindowWork:
        """Add up the rows of all replicas. ``readers``: those that own a shard which has not ended."""
        members = {replica: each for replica, each in enumerate(rows) if each.planned}
        return cls(
            position=round(max(each.position for each in members.values())),
            trained=0.0 if is_dropped else sum(each.trained for each in members.values()),
            planned=round(min(each.planned for each in members.values())),
            with_data=sum(replica in readers for replica in members),
            ends_shard=ends_shard,
        )


@dataclass(kw_only=True, slots=True)
class MissedSteps:
    """The count, which all replicas share."""

    owed: float = 0.0
    """Steps of all planned replicas that the global parameters lack."""
    counted: int = 0
    """The position up to which ``owed`` is known."""
    floor: int = 1
    """The numbers never go behind this position, which may have a checkpoint. Step 0 would pass for a new run."""
    rate: float = 1.0
    """The share of the planned tokens that the members of the last window can train in a step."""
    empty_ends: int = 0

    def count(self, window: WindowWork, *, is_last: bool) -> None:
        """Add a committed window. Further replicas make up for earlier losses, but earn no credit for later ones."""
        steps = window.position - self.counted
        self.counted = window.position
        trained = window.trained / window.planned
        self.owed = max(min(0.0, self.owed), self.owed + steps - trained)
        if steps > 0:
            self.rate = min(1.0, max(trained / steps, window.with_data / window.planned)) or 1.0
            # Shards of equal length may end one after the other in the last window, each without a step.
            is_empty = is_last and not (trained or window.ends_shard)
            self.empty_ends = self.empty_ends + 1 if is_empty else 0

    def due(self, interval: int, steps_left: int) -> int:
        """Return the steps to repeat now, of which the caller may take fewer.

        Whole windows keep the outer steps at their numbers. But a last window cannot repeat more than its own steps.
        """
        owed = math.ceil(self.owed - ROUNDING)
        if owed <= 0:
            return 0
        if not steps_left:  # one survivor of eight would otherwise take ever shorter windows
            return min(interval, math.ceil((self.owed - ROUNDING) / self.rate))
        return owed if self.owed + ROUNDING >= interval or owed > steps_left else 0

    def repeat(self, steps: int) -> None:
        self.owed -= steps
        self.counted -= steps
