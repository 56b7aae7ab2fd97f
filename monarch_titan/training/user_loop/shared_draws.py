"""Lets a user's trainer draw the same new weights in all replicas. Their mean would have a smaller deviation.

The replicas share their random numbers from an update until the next forward pass, except inside the dataloader. But a
trainer may also make or change its data at random, which it does in every step. A generator that is seen to serve for
that in some place gives the replica's own numbers there from then on.
"""

from __future__ import annotations

from collections import Counter
from typing import Literal, TypeAlias

from monarch_titan.rank.randomness import RandomState

Place: TypeAlias = Literal["after an update", "between steps", "before a batch", "after a batch"]

_STEPS_IN_A_ROW = 2
"""A generator that reaches the forward pass of so many steps in a row serves for the data."""


class SharedDraws:
    """Follows one rank through those places."""

    def __init__(self, randomness: RandomState, seed: int) -> None:
        self._randomness = randomness
        self._seed = seed
        self._place: Place | None = "between steps"
        """None inside the dataloader, and from a forward pass until the next update."""
        self._visits: Counter[Place] = Counter()
        """How often this step has come to each place."""
        self._since_batch: set[tuple[str, str]] = set()
        """Each place and generator with a draw since the last batch or forward pass."""
        self._before_passes: set[tuple[str, str]] = set()
        """Those that a forward pass of this step has followed."""
        self._has_batches = False
        self._is_first_step = True

    def note_step_begin(self, step: int) -> None:
        if self._place not in (None, "after a batch"):  # a loop may draw before its step
            self._enter("before a batch", step)

    def note_batch_begin(self) -> None:
        self._leave()
        self._has_batches = True
        self._since_batch = {each for each in self._since_batch if each[0] == "after a batch"}

    def note_batch_end(self, step: int) -> None:
        self._enter("after a batch", step)

    def note_forward_pass(self) -> None:
        self._leave()
        self._before_passes |= self._since_batch
        self._since_batch = set()

    def note_update(self, step: int) -> None:
        if self._place == "after a batch":  # the step has called only parts of the model
            self.note_forward_pass()
        self._enter("after an update", step)

    def note_step_end(self, step: int) -> None:
        self._count_draws()
        if self._place is not None:
            self._enter("between steps", step)
        # No further pass of that step has used those numbers.
        self._since_batch = {each for each in self._since_batch if each[0] != "after an update"}
        self._visits.clear()
        self._is_first_step = False

    def _count_draws(self) -> None:
        counts = self._randomness.steps_with_draws
        # A trainer without batches may draw the data of many steps at once.
        steps = _STEPS_IN_A_ROW if self._is_first_step and not self._has_batches else 1
        for each in counts.keys() | self._before_passes:
            if each in self._before_passes:
                counts[each] = counts.get(each, 0) + steps
            elif counts[each] < _STEPS_IN_A_ROW:
                del counts[each]
        self._before_passes = set()

    def _enter(self, place: Place, step: int) -> None:
        self._leave()
        self._place = place
        self._visits[place] += 1
        counts = self._randomness.steps_with_draws
        own = {generator for (where, generator), steps in counts.items() if where == place and steps >= _STEPS_IN_A_ROW}
        self._randomness.share(f"{self._seed} {step} {self._visits[place]} {place}", own)

    def _leave(self) -> None:
        drawn = self._randomness.unshare()
        if self._place is not None:
            self._since_batch |= {(self._place, generator) for generator in drawn}
        self._place = None
