"""Lets a user's trainer draw the same new weights in all replicas. Their mean would have a smaller deviation.

The replicas share their random numbers from an update until the next batch or forward pass. But a trainer may also make
its data at random. If it has drawn shared numbers, and a forward pass follows without a batch, that place keeps the
replica's own numbers from then on.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from monarch_titan.training.state.randomness import Randomness

Place: TypeAlias = Literal["after an update", "between steps", "before a batch"]


class SharedDraws:
    """Follows one rank through those places."""

    def __init__(self, randomness: Randomness, seed: int) -> None:
        self._randomness = randomness
        self._seed = seed
        self._place: Place | None = "between steps"
        """None from a batch or a forward pass until the next update."""
        self._updates = 0
        self._have_drawn: set[Place] = set()
        self._make_data: set[Place] = set()

    def note_update(self, step: int) -> None:
        self._updates += 1
        self._enter("after an update", step)

    def note_step_end(self, step: int) -> None:
        if self._place is not None:
            self._enter("between steps", step)
        self._have_drawn.discard("after an update")  # no further pass of that step has used those numbers
        self._updates = 0

    def note_step_begin(self, step: int) -> None:
        if self._place is not None:
            self._enter("before a batch", step)

    def note_batch(self) -> None:
        self._leave()
        self._have_drawn.clear()

    def note_forward_pass(self) -> None:
        self._leave()
        self._make_data |= self._have_drawn

    def _enter(self, place: Place, step: int) -> None:
        self._leave()
        self._place = place
        if place not in self._make_data:
            self._randomness.share(f"{self._seed} {step} {self._updates} {place}")

    def _leave(self) -> None:
        if self._randomness.unshare() and self._place is not None:
            self._have_drawn.add(self._place)
        self._place = None
