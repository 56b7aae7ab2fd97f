"""A sum over the steps of a run, which knows its value at any earlier step in bounded memory."""

from __future__ import annotations

from collections import Counter

from monarch_titan.monitor.saved_checkpoints import thinned

MAX_COUNTS = 2000
"""Number of steps with a count of their own, above which the older half is merged."""


class StepTotals:
    """Adds up amounts by their step."""

    def __init__(self) -> None:
        self.start = 0
        """The step that the run resumed from."""
        self.total = 0
        self._counts: Counter[int] = Counter()
        """Step -> the sum for all steps after the next lower key, up to and including this step."""

    def add(self, step: int, amount: int) -> None:
        self.total += amount
        self._counts[step] += amount
        if len(self._counts) > MAX_COUNTS:
            self._merge_older_counts()

    def up_to(self, step: int) -> int:
        """Return the sum at ``step``. Between two counts, each step has an equal share."""
        total = 0
        begin = self.start
        for end, amount in sorted(self._counts.items()):
            if end > step:
                return total + (amount * (step - begin) // (end - begin) if step > begin else 0)
            total += amount
            begin = end
        return total

    def after(self, step: int) -> int:
        return self.total - self.up_to(step)

    def forget_after(self, step: int) -> None:
        self.total = self.up_to(step)
        self._counts = Counter({end: amount for end, amount in self._counts.items() if end < step})
        self._counts[step] = self.total - self._counts.total()

    def _merge_older_counts(self) -> None:
        older = sorted(self._counts)[: MAX_COUNTS // 2]
        kept = set(thinned(older))
        amount = 0
        for step in older:
            amount += self._counts.pop(step)
            if step in kept:
                self._counts[step] = amount
                amount = 0
