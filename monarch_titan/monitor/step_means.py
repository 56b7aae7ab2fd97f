"""Means over replicas, each of one step, although replicas reach a step at different times."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

MOST = 1000
"""Steps that are kept while a replica lags behind."""


class StepMeans:
    """The mean of a number that each replica reports with its steps.

    Args:
        from_all: whether every replica that trains reports it. If not, only those that did are waited for.
    """

    def __init__(self, *, from_all: bool = True) -> None:
        self._from_all = from_all
        self._reported: dict[int, dict[int, float]] = {}
        """Step -> replica -> value, in ascending order of the steps, from the newest mean on."""
        self._last: dict[int, int] = {}
        """Replica -> its newest step."""
        self._repeated = False
        """Whether a replica has reported a second step: all that report the number should have done so by then."""
        self._newest: tuple[int, float] | None = None

    def add(self, replica: int, step: int, value: float) -> None:
        """Add the value of one replica. A replica that went back to an earlier step takes its later values back."""
        if step <= self._last.get(replica, -1):
            for later in [each for each in self._reported if each >= step]:
                self._reported[later].pop(replica, None)
                if not self._reported[later]:
                    del self._reported[later]
            if self._newest is not None and step <= self._newest[0]:
                self._newest = None
        self._repeated = self._repeated or replica in self._last
        self._last[replica] = step
        if step not in self._reported and self._reported and step < next(reversed(self._reported)):
            self._reported = dict(sorted([*self._reported.items(), (step, {})]))
        self._reported.setdefault(step, {})[replica] = value
        if len(self._reported) > MOST:
            del self._reported[next(iter(self._reported))]

    def newest(self, training: Mapping[int, int]) -> tuple[int, float] | None:
        """The newest step that all replicas have reported, and the mean of their values; None before there is one.

        Args:
            training: replicas that train, each with the first step that has to have its value.
        """
        if not self._from_all and self._repeated:
            training = {replica: since for replica, since in training.items() if replica in self._last}
        for step, values in reversed(self._reported.items()):
            if self._newest is not None and step < self._newest[0]:
                break
            awaited = [replica for replica, since in training.items() if since <= step]
            if awaited and all(replica in values for replica in awaited):
                self._newest = step, fmean(value for replica, value in values.items() if replica in training)
                for earlier in [each for each in self._reported if each < step]:
                    del self._reported[earlier]
                break
        return self._newest
