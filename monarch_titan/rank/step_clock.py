"""A rank's place in time: its step and its last step.

During ``train_step``, the step includes the one in progress: TorchTitan 0.3 adds 1 first, and on later releases the
adapter's ``counting_step`` does. A loaded state brings its own step. Only this module moves the step in any other way,
and it moves the learning-rate schedule with it.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Generator

from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.titan.base_adapter import BaseAdapter
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.stepping.optimizers import rewind_schedules, scale_learning_rate


class StepClock:
    """Moves the step and the end of one rank. All ranks of a replica make the same calls.

    Args:
        on_skip: given for a trainer that has to pass every step number, and called if it cannot.
    """

    def __init__(self, counter: BaseAdapter, options: TitanOptions, on_skip: Callable[[], None] | None = None) -> None:
        self._counter = counter
        self._options = options
        self._on_skip = on_skip
        self._before_skip: Callable[[], None] = lambda: None
        self.hides_stop = False
        self._hidden_end: int | None = None
        self.schedule_steps = 0
        """Length of the learning-rate schedule. An early end does not change it."""
        self.schedule_start = 0
        """The step after which it began."""
        self.ends_here = False
        """Whether anything but ``training.steps`` has set the last step."""
        self.added_steps = 0
        """The steps by which the end has moved, to make up for missed steps."""
        self.repeated_steps = 0
        """The steps by which the number has gone back instead."""
        self.highest = 0
        """The highest number from which it has gone back."""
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

    def start(self, schedule_start: int = 0) -> None:
        """Fix the span of the schedule. Call it once the trainer is built."""
        self.schedule_start = schedule_start
        self.schedule_steps = self._options.schedule_steps or self.last_step

    def call_before_skips(self, action: Callable[[], None]) -> None:
        """Run an action at each step number that ``skip`` leaves."""
        self._before_skip = action

    def parts(self) -> list[StatePart]:
        """Return the clock's part of the state. The step itself is in TorchTitan's state."""
        return [StatePart("end", StateScope.SHARED, self._save, self._load)]

    def _save(self) -> tuple[int, int, int, int, bool, bool]:
        return self.added_steps, self.repeated_steps, self.highest, self.last_step, self.interrupted, self.ends_here

    def _load(self, state: tuple[int, int, int, int, bool, bool]) -> None:
        added, repeated, highest, last_step, interrupted, ends_here = state
        self.resume(added, repeated, highest)
        self.end_at(last_step, interrupted=interrupted)
        self.ends_here = ends_here

    def resume(self, added: int, repeated: int, highest: int) -> None:
        """Take over how a saved state has made up for missed steps, and move the end with it."""
        self._options.steps += added - self.added_steps
        self.added_steps = added
        self.repeated_steps = repeated
        self.highest = highest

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
        return self.step <= self.highest

    @property
    def has_passed_step(self) -> bool:
        """Between steps: whether the run has been at this number before, and so has had its validation."""
        return self.went_back or self.step < self.highest

    def begin_step(self) -> None:
        """Note that a step begins. The counter already includes it."""
        self.committed = self.went_back = False

    def move_to(self, step: int) -> None:
        """Correct the count, as for a step that has not changed the parameters. The schedule stays."""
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
        return not self.ends_here and 0 < self.last_step - self.step <= self.added_steps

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
            self.move_to(self.step - 1)
            self.end_here(interrupted=False)

    def end_without_commit(self) -> None:
        """End at the current step, because too few replicas are left for its outer step."""
        self.committed = False
        self.end_at(self.step, interrupted=True)

    # After an outer step ----------------------------------------------------------------------------------------------

    def commit(self, steps_behind: int = 0) -> None:
        """Note a committed outer step, and skip to the step of its furthest member."""
        self.committed = True
        self.went_back = self.lost_edits = False
        self.skip(min(steps_behind, self.last_step - self.step))

    def repeat_window(self, steps: int, *, has_edits: bool) -> None:
        """Go back to the start of a dropped window."""
        self.committed = False
        self.lost_edits = has_edits
        self._go_back(steps)

    def repeat_numbers(self, steps: int) -> None:
        """Make up for missed steps by going back in the numbers and in the schedule. The weights stay."""
        self.highest = max(self.highest, self.step)
        self.repeated_steps += steps
        self._go_back(steps)

    def add_steps(self, steps: int) -> None:
        """Make up for missed steps by moving the end. Only the schedule goes back."""
        self.added_steps += steps
        self._options.steps += steps
        rewind_schedules(self._counter.lr_schedulers, steps)

    def _go_back(self, steps: int) -> None:
        self.went_back = True
        self.save_step = None  # that number comes again, with other weights
        self._counter.step -= steps
        rewind_schedules(self._counter.lr_schedulers, steps)

    def save_here(self) -> None:
        self.save_step = self.step

    def set_lr_factor(self, factor: float) -> None:
        """Scale the learning-rate schedule by ``factor``, which replaces any earlier one."""
        self.lr_factor = factor
        scale_learning_rate(self._counter.lr_schedulers, factor)
