"""Keeps the step right in a user's loop, which may count it before or after ``train_step``, or in a variable."""

from __future__ import annotations

import contextlib
from collections.abc import Generator

from monarch_titan.rank.step_clock import StepClock
from monarch_titan.training.code_checks import LATE_COUNT, CodeChecks


class OwnCount:
    """Knows the last finished step, whatever a loop has written to the trainer since.

    Args:
        counted: the number that TorchTitan's loop adds to the step before it calls ``train_step``.
        loaded: the step of the checkpoint that the replica starts from, or 0.
    """

    def __init__(self, clock: StepClock, checks: CodeChecks, counted: int, loaded: int) -> None:
        self._clock = clock
        self._checks = checks
        self._counted = counted
        self.loaded = loaded
        self._finished: int | None = None
        self._has_stepped = False

    def rewind(self) -> int:
        """Set the trainer to the last finished step. Returns the steps that the loop had counted beyond it."""
        step = self._clock.step
        if self._finished is None:
            # A loop that was written for TorchTitan 0.3 adds 1 on every release.
            has_counted = step != self.loaded and step - 1 in (0, self.loaded)
            self._finished = step - 1 if has_counted else step
        self._clock.move_to(self._finished)
        return step - self._finished

    @contextlib.contextmanager
    def between_steps(self) -> Generator[None]:
        """Guard the work between two steps, which may move the step."""
        ahead = self.rewind()
        yield
        self._finished = self._clock.step
        self._clock.move_to(self._finished + ahead)

    @contextlib.contextmanager
    def step(self) -> Generator[None]:
        """Guard a call of ``train_step``."""
        ahead = self.rewind()
        if self._counted and not (ahead or self._has_stepped):
            self._checks.refuse("train", LATE_COUNT)
        self._has_stepped = True
        self._clock.move_to(self._clock.step + self._counted)
        yield
        self._finished = self._clock.step
