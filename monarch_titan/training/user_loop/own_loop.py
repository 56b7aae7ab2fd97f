"""Keeps the step right in a user's loop, which may count it before or after ``train_step``, or in a variable."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from dataclasses import dataclass

from monarch_titan.rank.step_clock import StepClock
from monarch_titan.training.code_checks import LATE_COUNT, CodeChecks


@dataclass
class OwnCount:
    """Knows the last finished step, whatever a loop has written to the trainer since."""

    clock: StepClock
    checks: CodeChecks
    counted: int
    """The number that TorchTitan's loop adds to the step before it calls ``train_step``."""
    loaded: int
    """The step of the checkpoint that the replica starts from, or 0."""
    _finished: int | None = None
    _has_stepped: bool = False

    def rewind(self) -> int:
        """Set the trainer to the last finished step. Returns the steps that the loop had counted beyond it."""
        step = self.clock.step
        if self._finished is None:
            # A loop that was written for TorchTitan 0.3 adds 1 on every release.
            has_counted = step != self.loaded and step - 1 in (0, self.loaded)
            self._finished = step - 1 if has_counted else step
        self.clock.move_to(self._finished)
        return step - self._finished

    @contextlib.contextmanager
    def between_steps(self) -> Generator[None]:
        """Guard the work between two steps, which may move the step."""
        ahead = self.rewind()
        yield
        self._finished = self.clock.step
        self.clock.move_to(self._finished + ahead)

    @contextlib.contextmanager
    def step(self) -> Generator[None]:
        """Guard a call of ``train_step``."""
        ahead = self.rewind()
        if self.counted and not (ahead or self._has_stepped):
            self.checks.refuse("train", LATE_COUNT)
        self._has_stepped = True
        self.clock.move_to(self.clock.step + self.counted)
        yield
        self._finished = self.clock.step
