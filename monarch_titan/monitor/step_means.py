"""Per-step means over replicas, which reach each step at different times."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import fmean

from monarch_titan.control.events import OutlierFound, Step
from monarch_titan.monitor.step_statistics import StepReading, readings_of

MAX_STEPS = 1000
"""Maximum number of steps buffered while a replica lags behind."""


@dataclass(frozen=True, kw_only=True, slots=True)
class StepMean:
    """The values that count at one step."""

    step: int
    reports: dict[int, tuple[float, int, Step | None]]
    """Replica -> value, tokens and event."""

    @property
    def value(self) -> float:
        values, tokens, _ = zip(*self.reports.values(), strict=True)
        return fmean(values, tokens if all(tokens) and len(set(tokens)) > 1 else None)

    @property
    def readings(self) -> Mapping[StepReading, float]:
        return readings_of(event for _, _, event in self.reports.values() if event)


class StepMeans:
    """Averages a value that replicas report per step, weighted by tokens if all replicas report their tokens.

    Args:
        from_all: whether every training replica reports the value. If not, wait only for replicas that have reported it
            before.
        window: steps between two outer steps. The means of two windows are kept for ``discard``.
    """

    def __init__(self, *, from_all: bool = True, window: int = 1) -> None:
        self._from_all = from_all
        self._reported: dict[int, dict[int, tuple[float, int, Step | None]]] = {}
        """Step -> replica -> value, tokens and event, in ascending order of the steps, from the newest mean on."""
        self._last: dict[int, int] = {}
        """Replica -> its newest step."""
        self._excused: dict[int, set[int]] = {}
        """Step -> the replicas that have no value for it."""
        self._repeated = False
        """Whether any replica has reported twice. By then every reporting replica should have reported once."""
        self._newest: tuple[int, float] | None = None
        self._means: deque[StepMean] = deque(maxlen=min(2 * window + 1, MAX_STEPS))
        """The means that ``newest`` has returned, in ascending order of the steps."""

    def add(self, replica: int, step: int, value: float, tokens: int = 0, event: Step | None = None) -> None:
        """Add one replica's value. If the replica went back to an earlier step, drop its later values."""
        if step <= self._last.get(replica, -1):
            for later in [each for each in self._reported if each >= step]:
                self._reported[later].pop(replica, None)
                if not self._reported[later]:
                    del self._reported[later]
            if self._newest is not None and step <= self._newest[0]:
                self._newest = None
                self._forget_means_from(step)
        self._repeated = self._repeated or replica in self._last
        self._last[replica] = step
        if step not in self._reported and self._reported and step < next(reversed(self._reported)):
            self._reported = dict(sorted([*self._reported.items(), (step, {})]))
        self._reported.setdefault(step, {})[replica] = value, tokens, event
        if len(self._reported) > MAX_STEPS:
            del self._reported[next(iter(self._reported))]

    def excuse(self, replica: int, step: int) -> None:
        """Take the mean of a step without waiting for a replica."""
        self._excused.setdefault(step, set()).add(replica)
        if len(self._excused) > MAX_STEPS:
            del self._excused[next(iter(self._excused))]

    def discard(self, outlier: OutlierFound, first_step: int) -> None:
        """Remove an outlier's values from the means, from ``first_step`` on.

        After a spike in all replicas, the means of those steps are removed entirely.
        """
        for step, values in self._reported.items():
            if step >= first_step:
                values.pop(outlier.replica, None)
        for mean in self.since(first_step):
            if mean.reports.pop(outlier.replica, None) and (outlier.in_all or not mean.reports):
                self._means.remove(mean)
        self._newest = (self._means[-1].step, self._means[-1].value) if self._means else None

    def since(self, step: int) -> list[StepMean]:
        """Return the recent means from ``step`` on."""
        return [mean for mean in self._means if mean.step >= step]

    def newest(self, training: Mapping[int, int]) -> tuple[int, float] | None:
        """Return the newest step that all replicas have reported and its mean, or None if there is none yet.

        Args:
            training: training replica -> first step for which its value is required.
        """
        if not self._from_all and self._repeated:
            training = {replica: since for replica, since in training.items() if replica in self._last}
        for step, values in reversed(self._reported.items()):
            if self._newest is not None and step < self._newest[0]:
                break
            excused = self._excused.get(step, ())
            is_incomplete = any(training[each] <= step and each not in excused for each in training.keys() - values)
            if not is_incomplete and any(training.get(each, math.inf) <= step for each in values):
                has_mean = self._newest is not None and self._newest[0] == step
                if has_mean and self._means[-1].reports.keys() == training.keys() & values:  # of the same replicas
                    break
                counted = {replica: each for replica, each in values.items() if replica in training}
                self._forget_means_from(step)
                self._means.append(StepMean(step=step, reports=counted))
                self._newest = step, self._means[-1].value
                for earlier in [each for each in self._reported if each < step]:
                    del self._reported[earlier]
                break
        return self._newest

    def readings(self) -> Mapping[StepReading, float]:
        """Return the run's readings at the step that ``newest`` has returned last."""
        return self._means[-1].readings if self._means else {}

    def _forget_means_from(self, step: int) -> None:
        while self._means and self._means[-1].step >= step:
            self._means.pop()
