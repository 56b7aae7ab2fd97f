"""A replica's position in its window, and the steps after which an outer step is due. No tensor is involved."""

from __future__ import annotations

from monarch_titan.options.sections import FaultTolerance
from monarch_titan.quorum.attempt import AttemptOutcome
from monarch_titan.rank.global_request import MAX_STEPS_CUT
from monarch_titan.rank.step_clock import StepClock


class Window:
    """The inner steps between two outer steps."""

    def __init__(self, clock: StepClock, config: FaultTolerance) -> None:
        self._clock = clock
        self._length = config.interval
        self._delay = config.applied_delay
        self._fragments = config.num_fragments
        self.steps = 0
        """Position in the window."""
        self.synced_fragments = 0
        """Outer steps since the last inner step."""
        self._is_cut = False
        """Whether the last inner step ended the window early."""
        self.retries = False
        """Whether the last attempt did not commit, and the next follows at once."""
        self._earliest_cut = 0
        """The step of the furthest member, while this replica trains up to it."""

    def move_to(self, steps: int, synced_fragments: int) -> None:
        self.steps = steps
        self.synced_fragments = synced_fragments

    def cut(self, *, is_exchanging: bool) -> None:
        """Make the last inner step the end of the window, if that is possible."""
        # A stop has reached us at step 103 and a peer at 106, and a user's trainer must pass every step. That attempt
        # was refused. The order still stands, so without this test we would cut again at 104, and be refused again.
        has_caught_up = self._clock.step >= self._earliest_cut
        # A request has 21 bits for the steps that are cut. In a longer window, the cut comes once they fit.
        fits_in_request = self._length - self.steps <= MAX_STEPS_CUT
        self._is_cut = has_caught_up and fits_in_request and not is_exchanging

    def note_attempt(self, outcome: AttemptOutcome, steps_to_train: int) -> None:
        """Note the end of an attempt. ``steps_to_train``: those by which a peer was ahead, if that has made it fail."""
        self._earliest_cut = self._clock.step + steps_to_train if steps_to_train else 0
        self.retries = outcome is AttemptOutcome.RETRY and not steps_to_train
        self._is_cut &= self.retries
        if outcome is AttemptOutcome.COMMITTED:
            self.move_to(0, self.synced_fragments + 1)
        elif outcome is AttemptOutcome.DROPPED:  # all fragments have returned to their global state
            self.move_to(0, self._fragments)

    @property
    def planned_end(self) -> int:
        """The window's last step. A stop cuts it at a different step in each replica, but this is the same in all."""
        return self._clock.step - self.steps + self._length

    @property
    def steps_to_quorum(self) -> int:
        """Inner steps until this window's quorum."""
        steps_left = self._length - self.steps
        # A single fragment has no outer step after the last window, so the steps of its delay would be lost.
        is_last = self._fragments == 1 and self._clock.step + steps_left >= self._clock.last_step
        return steps_left if is_last else steps_left - self._delay

    @property
    def quorum_step(self) -> int:
        """The inner step after which this window's quorum comes."""
        return min(self._clock.step + self.steps_to_quorum, self._clock.last_step)

    @property
    def is_over(self) -> bool:
        """Whether an exchange must begin before another inner step."""
        if self.retries or self._is_cut:
            return True
        if self._clock.at_end:  # each fragment that was trained since its last outer step takes another
            return self.synced_fragments < self._fragments
        # With a delay of 2, a save at step 18 of 20 leaves a window of two steps, whose quorum is due at once.
        # Without an inner step since the last outer step, it would send an empty update.
        has_new_steps = self.synced_fragments == 0
        return self.steps_to_quorum <= 0 and has_new_steps

    @property
    def must_commit(self) -> bool:
        """Whether a started outer step must be completed before the next inner step."""
        return self._delay == 0 or self.steps >= self._length or self._clock.at_end or self._is_cut

    @property
    def steps_cut(self) -> int:
        """Inner steps of the window that remain when the outer step that starts now is completed."""
        # With a delay, the buffer leaves at step 18, but we train on to 20. If we reported 2, a peer that a stop has
        # cut at 15 would skip only to 18. And at our last step, a user's trainer would be told for ever to train up to
        # its peers.
        if self._clock.at_end or not self.must_commit:
            return 0
        return min(max(0, self._length - self.steps), MAX_STEPS_CUT)
