"""The message with which a run ends if its code or its data is to blame."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from monarch_titan.controller.failures.incidents import FailureBlame, FailureIncident


@dataclass(frozen=True, slots=True)
class FatalFailure:
    """The failure that has ended a run. With ``FailureBlame.UNKNOWN``, the run had no state to try again from."""

    blame: FailureBlame
    failure: FailureIncident

    @property
    def place(self) -> str:
        """The step or the batch at which the next start may fail again; empty if that is unlikely."""
        may_be_code = self.failure.may_be_users and self.failure.trained > 0
        return self.failure.place(self.blame) if self.blame.ends_run or may_be_code else ""

    def describe(self, saved: int, skips: int | None) -> str:
        """Return the place of the failure, its error, and how to go on.

        Args:
            saved: the step of the newest checkpoint.
            skips: the steps of data to skip from there to get past the failure, if that can help.
        """
        if self.blame is FailureBlame.DATA:
            rank = "" if self.failure.rank is None else f", on rank {self.failure.rank}"
            finding = f"the data fails each time at {self.place}{rank}"
        else:
            finding = f"the code{' or the data' if skips else ''} fails each time at {self.place}"
        remedy = "Repair it and repeat the command"
        if saved:
            remedy += f", which resumes from step {saved}"
        if saved and skips:
            remedy += f", or add 'monarch.skip_data=[{saved},{skips}]' to skip that data"
        return f"{finding}: {self.failure.cause.rstrip('.')}. {remedy}"


class SavedBatches:
    """The committed batches of each shard, from the newest checkpoint on. ``monarch.skip_data`` counts from those.

    Args:
        skip_data: that option in this start.
    """

    def __init__(self, skip_data: Sequence[int] = ()) -> None:
        self._skip_data = skip_data
        self._by_step: dict[int, Sequence[int]] = {}

    def note_committed(self, step: int, batches: Sequence[int]) -> None:
        self._by_step[step] = batches

    def note_saved(self, step: int) -> None:
        first = self._last_until(step) or 0
        self._by_step = {each: batches for each, batches in self._by_step.items() if each >= first}

    def steps_to_skip(self, verdict: FatalFailure, saved: int, *, is_single: bool) -> int | None:
        """Return the second number of ``monarch.skip_data`` that gets past a failure, if the data may be its cause."""
        failure = verdict.failure
        if failure.step is None or not (is_single or verdict.blame is FailureBlame.DATA):
            return None
        known = self._last_until(saved)
        committed = () if known is None else self._by_step[known]
        if failure.batches and failure.shard < len(committed):
            steps = (failure.batches.start - committed[failure.shard]) // len(failure.batches) + 1
        elif is_single and not committed:  # it takes no outer steps
            skipped = self._skip_data[1] if self._skip_data and self._skip_data[0] == saved else 0
            steps = skipped + failure.step - saved
        else:
            return None
        return steps if steps > 0 else None

    def _last_until(self, step: int) -> int | None:
        return max((each for each in self._by_step if each <= step), default=None)
