"""Remembers where each trained spike began, so that the user can go back until its loss has returned."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from monarch_titan.quorum.outliers.rule import HealthyBaseline, WindowStatistics


@dataclass(slots=True)
class SpikeHistory:
    """The last step with healthy weights, now and before each spike whose loss has not returned.

    A loss shows an update one step late, and may rise for a while below the limit. So a spike's cause may lie before
    the window with the alarm. Weights count as healthy if the next loss was no higher than the baseline.
    """

    healthy_step: int = 0
    healthy_loss: float = 0.0
    """The highest loss of the baseline at that step."""
    open: dict[int, float] = field(default_factory=dict)
    """``healthy_step`` -> ``healthy_loss`` for each spike whose loss has not returned."""

    def note_windows(self, windows: Collection[WindowStatistics], baseline: HealthyBaseline, began_after: int) -> None:
        """Note the trained windows of an outer step, before they enter the baseline."""
        if not windows:
            return
        loss = max(stats.loss for _, stats in windows)
        self.open = {step: before for step, before in self.open.items() if loss > before}
        usual = baseline.highest("loss")
        if all(stats.first_loss <= max(usual, baseline.losses.get(shard, math.inf)) for shard, stats in windows):
            self.healthy_step = began_after
            self.healthy_loss = usual or loss

    def note_alarm(self) -> None:
        """Note that one of these windows was an outlier."""
        self.open = self.open | {self.healthy_step: self.healthy_loss}
