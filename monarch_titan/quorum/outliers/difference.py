"""Finds a replica whose gradients differ from its peers' for a long time, by less than the limit of an outlier."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping

from monarch_titan.quorum.outliers.rule import Excess, WindowStatistics

FACTOR = 5.0
MIN_WINDOWS = 3
MIN_STEPS = 20


class LastingDifference:
    """Compares one replica's median gradient norm with that of all members. ``interval``: the steps of a window."""

    def __init__(self, replica: int, interval: int) -> None:
        self._replica = replica
        self._needed = max(MIN_WINDOWS, math.ceil(MIN_STEPS / interval))
        self._windows = 0
        self._usual = 0.0

    def note(self, trained: Mapping[int, WindowStatistics]) -> Excess:
        """Note the windows of an outer step. Returns the statistic and its limit once for each lasting difference."""
        norms = {replica: norm for replica, each in trained.items() if (norm := each.stats.median_gradient_norm)}
        if not norms:
            return {}
        # In a tie, as with two replicas, the last value tells which side has moved.
        self._usual = statistics.median([*norms.values()] if len(norms) % 2 else [*norms.values(), self._usual])
        if len(norms) == 1 or self._replica not in norms:
            return {}
        own = norms[self._replica]
        limit = min(max(own, self._usual / FACTOR), self._usual * FACTOR)
        self._windows = 0 if own == limit else self._windows + 1
        return {"median_gradient_norm": (own, limit)} if self._windows == self._needed else {}
