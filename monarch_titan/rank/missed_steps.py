"""Counts the steps that replicas have missed, and decides when the run makes up for them.

A *position* is a place in the plan: that of the learning-rate schedule, where the run has the tokens of so many steps
of all planned replicas. Each member adds its trained steps to the outer step's sum, so all reach the same count. Once a
whole window is missing, the position goes back by a window, and the weights stay. The rest is repeated at the end.

The step's number goes back with it, so that the run still ends at ``training.steps``. But a user's code that runs at
each step must see no number twice. For it, the end moves instead.

Steps are counted, and not batches: a trainer may ramp up its batch, or read data of its own. A replica whose data has
ended misses its steps too, so its peers train on until the plan is met or all data has ended.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from monarch_titan.checkpoints.folder.run_record import MakeUp
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.state_parts import StatePart, StateScope, pickled
from monarch_titan.rank.step_clock import StepClock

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


class MakeUpSteps:
    """Tells a rank's clock when to make up for missed steps.

    Args:
        is_on: whether the run makes up for them at all.
        may_repeat_numbers: whether no code of a user's runs at each step.
    """

    def __init__(self, clock: StepClock, *, is_on: bool, may_repeat_numbers: bool) -> None:
        self._clock = clock
        self._is_on = is_on
        self._may_repeat_numbers = may_repeat_numbers
        self._missed = MissedSteps()

    def parts(self) -> list[StatePart]:
        return [pickled("missed_steps", StateScope.SHARED, lambda: self._missed, self._load)]

    def _load(self, missed: MissedSteps) -> None:
        self._missed = missed

    def record(self) -> MakeUp:
        """Return the counts for a checkpoint's record."""
        clock = self._clock
        return MakeUp(
            owed=self._missed.owed,
            uncounted=clock.position - self._missed.counted if self._is_on else 0,
            added=clock.added_steps,
            repeated=clock.repeated_steps,
            highest=clock.highest,
        )

    def resume(self, saved: MakeUp) -> None:
        """Take the counts from the checkpoint whose step has been loaded."""
        self._clock.resume(saved.added, saved.repeated, saved.highest)
        position = self._clock.position
        owed = saved.owed if self._is_on else 0.0
        self._missed = MissedSteps(owed=owed, counted=position - saved.uncounted, floor=max(1, position))

    @property
    def is_stuck(self) -> bool:
        """Whether the run stops because no replica trains its last window."""
        return self._missed.empty_ends >= MAX_EMPTY_ENDS

    def after_outer_step(
        self, agreed: GlobalRequest, window: WindowWork | None, interval: int
    ) -> tuple[GlobalRequest, int]:
        """Make up for the steps that are due. Returns the part of the request to apply now, and those steps."""
        clock = self._clock
        applied = agreed
        steps = 0
        if window is not None and self._is_on:
            self._missed.count(window, is_last=clock.at_end)
            applied, steps = self._make_up(agreed, interval)
        if clock.at_former_end and applied.interrupts == applied.ends:  # a callback's end is a true one
            applied = _postponed(applied)
        # At the end, another fragment may follow.
        if not (clock.at_end or applied.ends) and (applied.saves or not steps):
            self._missed.floor = max(1, clock.position)
        return applied, steps

    def _make_up(self, agreed: GlobalRequest, interval: int) -> tuple[GlobalRequest, int]:
        clock = self._clock
        # A stop leaves the missed steps to the next start. But at the last step, the run would look finished.
        if clock.ends_here or (agreed.ends and not (agreed.interrupts and clock.at_end)):
            return agreed, 0
        if self.is_stuck:
            agreed = replace(agreed, ends=True, interrupts=True)
        if not (due := self._missed.due(interval, clock.last_step - clock.step)):
            return agreed, 0
        # Added steps have new numbers, so they may take the schedule behind a checkpoint.
        room = clock.position - (self._missed.floor if self._may_repeat_numbers else max(1, clock.schedule_start))
        if room <= 0 and clock.at_end:  # the run has resumed at its last step, whose checkpoint it may not go behind
            return agreed, self._repeat(min(due, clock.position), keeps_number=True)
        if not (agreed.saves or agreed.ends):
            return agreed, self._repeat(min(due, room))
        if room == 1 and clock.at_end and not self.is_stuck:
            return _postponed(agreed), self._repeat(1)
        return agreed, self._repeat(min(due, room - 1))  # the next checkpoint needs a higher number than the one before

    def _repeat(self, steps: int, *, keeps_number: bool = False) -> int:
        if steps <= 0:
            return 0
        self._missed.owed -= steps
        self._missed.counted -= steps
        if self._may_repeat_numbers and not keeps_number:
            self._clock.repeat_numbers(steps)
        else:
            self._clock.add_steps(steps)
        return steps


def _postponed(request: GlobalRequest) -> GlobalRequest:
    """Return a request without its checkpoint and its stop. The controller's orders stand until they are applied."""
    return replace(request, saves=False, ends=False, interrupts=False)
