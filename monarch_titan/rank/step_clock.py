"""A rank's place in time: its step, its last step, and the request to save or to end.

TorchTitan adds 1 to the step before it trains, and a loaded state brings its own step. Only this module moves the step
in any other way, and it moves the learning-rate schedule with it.

To make up for missed steps (``rank.missed_steps``), the step's number goes back, so that the run still ends at
``training.steps``. But a user's code that runs at each step must see no number twice. For it, the end moves instead.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Generator
from dataclasses import replace
from typing import Any, Protocol

from monarch_titan.checkpoints.folder.run_record import MakeUp
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.missed_steps import MAX_EMPTY_ENDS, MissedSteps, WindowWork
from monarch_titan.rank.state_parts import StatePart, StateScope, pickled
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.stepping.optimizers import rewind_schedules, scale_learning_rate


class StepCounter(Protocol):
    """The two attributes of TorchTitan's trainer that count its steps."""

    @property
    def step(self) -> int: ...

    @step.setter
    def step(self, step: int) -> None: ...

    @property
    def lr_schedulers(self) -> Any: ...


class StepClock:
    """Moves the step and the end of one rank. All ranks of a replica make the same calls, except ``request``.

    Args:
        on_skip: given for a trainer that has to pass every step number, and called if it cannot.
        before_skip: called at each step number that ``skip`` leaves.
    """

    def __init__(
        self,
        counter: StepCounter,
        options: TitanOptions,
        on_skip: Callable[[], None] | None = None,
        before_skip: Callable[[], None] = lambda: None,
    ) -> None:
        self._counter = counter
        self._options = options
        self._on_skip = on_skip
        self._before_skip = before_skip
        self.hides_stop = False
        self._hidden_end: int | None = None
        self.schedule_steps = 0
        """Length of the learning-rate schedule. An early end does not change it."""
        self.schedule_start = 0
        """The step after which it began."""
        self._has_finished = False
        self.ends_here = False
        """Whether anything but ``training.steps`` has set the last step."""
        self._makes_up = False
        self._may_repeat_numbers = False
        self._missed = MissedSteps()
        self.added_steps = 0
        self.repeated_steps = 0
        self._highest = 0
        """These three are as in ``MakeUp``."""
        self.made_up = 0
        """The steps that the last outer step has decided to repeat or to add."""
        self.interrupted = False
        """Whether an order or a lack of replicas has ended training before its last step."""
        self.committed = False
        """Whether an outer step has committed since the current step began."""
        self.went_back = False
        """Whether the clock has returned to the start of its window since the current step began."""
        self.lost_edits = False
        """With ``went_back``: whether a user's code had edited the weights in that window."""
        self.save_step: int | None = None
        """The last step at which a checkpoint was requested."""
        self.lr_factor = 1.0
        self._pending = self._submitted = GlobalRequest()

    def start(self, schedule_start: int = 0, *, makes_up: bool = False, may_repeat_numbers: bool = False) -> None:
        """Fix the span of the schedule, and what becomes of missed steps. Call it once the trainer is built."""
        self._makes_up = makes_up
        self._may_repeat_numbers = may_repeat_numbers
        self.schedule_start = schedule_start
        self.schedule_steps = self._options.schedule_steps or self.last_step

    def parts(self) -> list[StatePart]:
        """Return the clock's parts of the state. The step itself is in TorchTitan's state."""
        return [
            pickled("missed_steps", StateScope.SHARED, self._save_missed, self._load_missed),
            StatePart("end", StateScope.SHARED, self._save_end, self._load_end),
            StatePart("request", StateScope.OWN_COPY, lambda: self._pending, self._load_request),
        ]

    def make_up(self) -> MakeUp:
        """Return the count of missed steps for a checkpoint's record."""
        return MakeUp(
            owed=self._missed.owed,
            uncounted=self.position - self._missed.counted if self._makes_up else 0,
            added=self.added_steps,
            repeated=self.repeated_steps,
            highest=self._highest,
        )

    def resume(self, make_up: MakeUp) -> None:
        """Take that count from the checkpoint whose step has been loaded."""
        self._load_missed((self._missed, make_up.added, make_up.repeated, make_up.highest))
        owed = make_up.owed if self._makes_up else 0.0
        self._missed = MissedSteps(owed=owed, counted=self.position - make_up.uncounted, floor=max(1, self.position))

    def _save_missed(self) -> tuple[MissedSteps, int, int, int]:
        return self._missed, self.added_steps, self.repeated_steps, self._highest

    def _load_missed(self, state: tuple[MissedSteps, int, int, int]) -> None:
        self._missed, added, self.repeated_steps, self._highest = state
        self._add_steps(added - self.added_steps)

    def _save_end(self) -> tuple[int, bool, bool, bool]:
        return self.last_step, self.interrupted, self._has_finished, self.ends_here

    def _load_end(self, end: tuple[int, bool, bool, bool]) -> None:
        step, interrupted, self._has_finished, ends_here = end
        self.end_at(step, interrupted=interrupted)
        self.ends_here = ends_here

    def _load_request(self, request: GlobalRequest) -> None:
        self._pending = request

    # The step --------------------------------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The step in progress or, between steps, the last one."""
        return self._counter.step

    @property
    def position(self) -> int:
        """The step's place in the plan and in the schedule."""
        return self.step - self.added_steps

    @property
    def is_repeated_step(self) -> bool:
        """Whether the run has trained the step's number before, and makes up for missed steps with it."""
        return self.step <= self._highest

    @property
    def has_passed_step(self) -> bool:
        """Between steps: whether the run has gone on from this number before, with its validation."""
        return self.went_back or self.step < self._highest

    def begin_step(self) -> None:
        """Note that a step begins, which TorchTitan has counted."""
        self.committed = self.went_back = False

    def take_back_step(self) -> None:
        """Return to the step before the one in progress, which has not changed the parameters."""
        self._counter.step -= 1

    def move_to(self, step: int) -> None:
        """Correct a step that a user's code has counted. The schedule stays."""
        self._counter.step = step

    def pass_step(self) -> None:
        """Move the schedule past the step in progress, which has no optimizer step."""
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
            self._counter.lr_schedulers.step()

    @property
    def passes_all_steps(self) -> bool:
        """Whether the replica must wait, train or take a peer's state where it would skip steps."""
        return self._on_skip is not None

    def skip(self, steps: int, *, on_all_ranks: bool = True) -> None:
        """Advance by steps that this replica does not train. No code with collectives runs unless ``on_all_ranks``."""
        if steps > 0 and on_all_ranks and self._on_skip is not None:
            self._on_skip()
        for _ in range(steps):
            if on_all_ranks:
                self._before_skip()
            self._counter.step += 1
            self.pass_step()

    # The end ---------------------------------------------------------------------------------------------------------

    @property
    def last_step(self) -> int:
        return self._options.steps if self._hidden_end is None else self._hidden_end

    @property
    def at_end(self) -> bool:
        """Whether the last step has begun. Any thread may ask."""
        return self.step >= self.last_step

    @property
    def at_former_end(self) -> bool:
        """Whether the step has the number ``training.steps``, and its checkpoint would pass for the run's last one."""
        return not self.at_end and self.step == self.last_step - self.added_steps

    @property
    def is_in_added_steps(self) -> bool:
        """Whether the only steps left are those that make up for missed ones."""
        return self._makes_up and not self.ends_here and 0 < self.last_step - self.step <= self.added_steps

    @property
    def is_stuck(self) -> bool:
        """Whether the run stops because no replica trains its last window."""
        return self._missed.empty_ends >= MAX_EMPTY_ENDS

    @property
    def is_finished(self) -> bool:
        """Whether a callback has ended the run, or has asked for that after the last outer step of a stop."""
        return self._has_finished or self._pending.finishes

    def hide_stops(self) -> None:
        """Let ``training.steps`` keep its value at an interruption, as under torchrun."""
        self.hides_stop = True

    def end_at(self, step: int, *, interrupted: bool) -> None:
        """Set the last step of this start, and ``interrupted``."""
        self.ends_here = True
        self._hidden_end = step if interrupted and self.hides_stop else None
        if self._hidden_end is None:
            self._options.steps = step
        self.interrupted = interrupted

    def end_here(self, *, interrupted: bool) -> None:
        """Make the current step the last one. ``interrupted``: neither user code nor the data has asked for that."""
        self.end_at(self.step, interrupted=self.interrupted or (interrupted and not self.at_end))

    @contextlib.contextmanager
    def until_data_ends(self, exhausted: type[Exception]) -> Generator[None]:
        """Guard a step. If it raises ``exhausted``, take it back and end, unless it is the run's first step."""
        try:
            yield
        except exhausted:
            if self.step == 1:
                raise
            self.take_back_step()
            self.end_here(interrupted=False)

    def end_without_commit(self) -> None:
        """End at the current step, because too few replicas are left for its outer step."""
        self.committed = False
        self.end_at(self.step, interrupted=True)

    # Requests, which all replicas apply at the same step --------------------------------------------------------------

    def request(self, **fields: Any) -> None:
        """Set fields of this rank's pending request."""
        self._pending = replace(self._pending, **fields)

    def submit(self) -> GlobalRequest:
        """Return the pending request. It stays pending until ``apply``."""
        self._submitted = self._pending
        return self._submitted

    def apply(self, agreed: GlobalRequest) -> None:
        """Apply the merged request of all ranks and replicas, and clear ours unless it has changed since ``submit``."""
        if self._pending == self._submitted:
            self._pending = GlobalRequest()
        if agreed.saves:
            self.save_step = self.step
        self._has_finished |= agreed.finishes
        if agreed.ends:
            self.end_here(interrupted=agreed.interrupts)
        if agreed.lr_factor:
            self.set_lr_factor(agreed.lr_factor)

    def commit(
        self, agreed: GlobalRequest, steps_behind: int = 0, window: WindowWork | None = None, interval: int = 1
    ) -> GlobalRequest:
        """Note a committed outer step: skip to the step of its furthest member, and make up for missed steps.

        Returns the part of its request that is applied now. The rest comes again with the next outer step.
        """
        self.committed = True
        self.went_back = self.lost_edits = False
        self.made_up = 0
        self.skip(min(steps_behind, self.last_step - self.step))
        applied = agreed
        if window is not None and self._makes_up:
            self._missed.count(window, is_last=self.at_end)
            applied = self._make_up(agreed, interval)
        if self.at_former_end and applied.interrupts == applied.ends:  # a callback's end is a true one
            applied = _postponed(applied)
        self.apply(applied)
        if agreed.saves and not applied.saves:
            self.request(saves=True)
        if not self.at_end and (applied.saves or not self.made_up):  # at the end, another fragment may follow
            self._missed.floor = max(1, self.position)
        return applied

    def _make_up(self, agreed: GlobalRequest, interval: int) -> GlobalRequest:
        """Repeat the steps that are due, and return the request to apply."""
        # A stop leaves the missed steps to the next start. But at the last step, the run would look finished.
        if self.ends_here or (agreed.ends and not (agreed.interrupts and self.at_end)):
            return agreed
        if self.is_stuck:
            agreed = replace(agreed, ends=True, interrupts=True)
        if not (due := self._missed.due(interval, self.last_step - self.step)):
            return agreed
        # Added steps have new numbers, so they may take the schedule behind a checkpoint.
        room = self.position - (self._missed.floor if self._may_repeat_numbers else max(1, self.schedule_start))
        if room <= 0 and self.at_end:  # the run has resumed at its last step, whose checkpoint it may not go behind
            self._repeat(min(due, self.position), keeps_number=True)
        elif not (agreed.saves or agreed.ends):
            self._repeat(min(due, room))
        elif room == 1 and self.at_end and not self.is_stuck:
            self._repeat(1)
            return _postponed(agreed)
        else:  # the checkpoint that follows needs a higher number than the one before
            self._repeat(min(due, room - 1))
        return agreed

    def _repeat(self, steps: int, *, keeps_number: bool = False) -> None:
        """Go back in the plan and in the schedule. The weights stay."""
        if steps <= 0:
            return
        self.made_up = steps
        self._missed.repeat(steps)
        if self._may_repeat_numbers and not keeps_number:
            self._highest = max(self._highest, self.step)
            self.repeated_steps += steps
            self._go_back(steps)
        else:
            self._add_steps(steps)
            rewind_schedules(self._counter.lr_schedulers, steps)

    def _add_steps(self, steps: int) -> None:
        self.added_steps += steps
        self._options.steps += steps

    def repeat_window(self, agreed: GlobalRequest, steps: int, *, has_edits: bool = False) -> None:
        """Go back to the start of a dropped window, and apply the request of its outer step."""
        self.committed = False
        self.lost_edits = has_edits
        self.made_up = 0
        self._go_back(steps)
        self.apply(agreed)

    def _go_back(self, steps: int) -> None:
        self.went_back = True
        self.save_step = None  # that number comes again, with other weights
        self._counter.step -= steps
        rewind_schedules(self._counter.lr_schedulers, steps)

    def set_lr_factor(self, factor: float) -> None:
        """Scale the learning-rate schedule by ``factor``, which replaces any earlier one."""
        self.lr_factor = factor
        scale_learning_rate(self._counter.lr_schedulers, factor)


def _postponed(request: GlobalRequest) -> GlobalRequest:
    """Return a request without its checkpoint and its stop. The controller's orders stand until they are applied."""
    return replace(request, saves=False, ends=False, interrupts=False)
