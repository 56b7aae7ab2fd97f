"""Curves of any length in bounded memory. Old points are merged into ranges of steps, which keep their extremes."""

from __future__ import annotations

import math
from collections import deque
from typing import Any, NamedTuple

CURVE_POINTS = 600
"""The most ranges that a curve keeps."""

EXACT_POINTS = 256
"""The newest points stay apart, so that a discarded window can be taken out of a curve."""


class CurveRange(NamedTuple):
    """The values of a curve from one step to another."""

    first: int
    last: int
    weight: int
    """The steps that its finite values stand for. The next three fields are of those."""
    total: float
    low: float
    high: float
    has_nan: bool

    @classmethod
    def of(cls, step: int, value: float, steps: int) -> CurveRange:
        if math.isfinite(value):
            return cls(step, step, steps, steps * value, value, value, has_nan=False)
        return cls(step, step, 0, 0.0, math.inf, -math.inf, has_nan=True)

    def joined(self, later: CurveRange) -> CurveRange:
        extremes = min(self.low, later.low), max(self.high, later.high)
        sums = self.weight + later.weight, self.total + later.total
        return CurveRange(self.first, later.last, *sums, *extremes, self.has_nan or later.has_nan)

    def as_point(self) -> tuple[Any, ...]:
        """Return the last step and the mean, or None for NaN. Several values add the other fields for the page."""
        if self.first == self.last:
            return self.last, self.low if self.weight else None
        values = (self.total / self.weight, self.low, self.high) if self.weight else ()
        mean, low, high = [float(f"{value:.7g}") for value in values] or (None, None, None)
        return self.last, mean, low, high, self.first, self.has_nan


def width_for(steps: int, points: int) -> int:
    """Return the steps in each range, so that there are at most ``points``. As powers of two, they nest."""
    return 1 << max(0, (steps - 1) // points).bit_length()


class MetricCurve:
    """Values at ascending steps. Its ranges end at the multiples of a width, like those of the other curves."""

    def __init__(self) -> None:
        self._older: list[CurveRange] = []
        self._exact: deque[CurveRange] = deque()
        self.width = 1

    @property
    def steps(self) -> range:
        """The steps from its first point to its last."""
        if not (self._older or self._exact):
            return range(0)
        first = self._older[0].first if self._older else self._exact[0].first
        return range(first, (self._exact[-1].last if self._exact else self._older[-1].last) + 1)

    def add(self, step: int, value: float) -> None:
        """Add a point. It replaces the points from ``step`` on, which are being repeated."""
        if not self._exact or step <= self._exact[-1].last:
            self.forget_from(step)
        # Of a long file, a curve gets a sample of the steps and each spike, which must not weigh as much as the others.
        self._exact.append(CurveRange.of(step, value, step - self._exact[-1].last if self._exact else 1))
        if len(self._exact) > EXACT_POINTS:
            _append(self._older, self._exact.popleft(), self.width)
        while len(self._older) > CURVE_POINTS:
            self.width *= 2
            self._older = _merged(self._older, self.width)

    def forget_from(self, step: int) -> None:
        """Drop the points from ``step`` on, and every range that includes one."""
        while self._exact and self._exact[-1].last >= step:
            self._exact.pop()
        while self._older and self._older[-1].last >= step:
            self._older.pop()
        if not self._older:
            self.width = 1

    def points(self, width: int, until: float) -> list[tuple[Any, ...]]:
        """Return ranges of at least the curve's own width, up to a step."""
        ranges = (*self._older, *self._exact)
        return [each.as_point() for each in _merged([each for each in ranges if each.last <= until], width)]


def _append(ranges: list[CurveRange], new: CurveRange, width: int) -> None:
    if ranges and (ranges[-1].last - 1) // width == (new.last - 1) // width:
        ranges[-1] = ranges[-1].joined(new)
    else:
        ranges.append(new)


def _merged(ranges: list[CurveRange], width: int) -> list[CurveRange]:
    merged: list[CurveRange] = []
    for each in ranges:
        _append(merged, each, width)
    return merged
