"""The causes among which GPU hours are divided, and their shares as all views show them."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

CAUSES_IN_A_LINE = 3


class GpuTimeUse(Enum):
    """A use of GPU time. The value is the text shown to users."""

    USEFUL = "useful"
    SYNC_AND_SAVING = "sync and saving"
    WAITING = "peer waits"
    STARTS = "starts"
    LOST_WORK = "lost work"
    OUTAGES = "outages"
    SPARES = "spares"
    FREE_HOSTS = "free hosts"
    BAD_HOSTS = "bad hosts"


MEANINGS = {
    GpuTimeUse.USEFUL: "training that is in the model",
    GpuTimeUse.SYNC_AND_SAVING: "outer steps, checkpoints (also in memory), validation",
    GpuTimeUse.WAITING: "waiting for slow or failed peers",
    GpuTimeUse.STARTS: "starts, restarts, healing and the shutdown",
    GpuTimeUse.LOST_WORK: "training that was dropped or undone, hangs",
    GpuTimeUse.OUTAGES: "replicas that wait for storage or hosts",
    GpuTimeUse.SPARES: "hot spares",
    GpuTimeUse.FREE_HOSTS: "healthy hosts without a replica",
    GpuTimeUse.BAD_HOSTS: "bad or down hosts that the run holds",
}


@dataclass(frozen=True, kw_only=True, slots=True)
class HourShares:
    """The GPU seconds of each cause."""

    seconds: dict[GpuTimeUse, float]
    unit: str
    """``GPU hours``, or ``Rank hours`` on a CPU."""
    since_step: int

    @property
    def total(self) -> float:
        return sum(self.seconds.values())

    @property
    def useful(self) -> float | None:
        """The useful share from 0 to 1; None if no time is counted yet."""
        return self.seconds[GpuTimeUse.USEFUL] / self.total if self.total else None

    @property
    def title(self) -> str:
        since = f" since step {self.since_step}" if self.since_step else ""
        return f"{self.unit}{since}: {self._hours(self.total)}"

    @property
    def line(self) -> str:
        """The useful share and the largest others, within 80 columns; empty before any training counts."""
        if not self.useful:
            return ""
        shares = [(percent, cause.value) for cause, percent in self._percents().items()]
        other = sum(percent for percent, _ in shares[CAUSES_IN_A_LINE:])
        shown = [*shares[:CAUSES_IN_A_LINE], (other, "other")]
        return f"{self.unit}: " + ", ".join(f"{percent:.1f}% {name}" for percent, name in shown if percent)

    def rows(self) -> list[tuple[str, str, str, str]]:
        """Return the name, share, hours and meaning of each cause that took time: useful first, then the largest."""
        return [
            (cause.value, f"{percent:.1f}%", self._hours(self.seconds[cause]), MEANINGS[cause])
            for cause, percent in self._percents().items()
            if self.seconds[cause] or cause is GpuTimeUse.USEFUL
        ]

    def _percents(self) -> dict[GpuTimeUse, float]:
        """Round the shares to tenths of a percent that add up to 100, by the largest remainders."""
        if not self.total:
            return {}
        causes = sorted(GpuTimeUse, key=lambda cause: (cause is not GpuTimeUse.USEFUL, -self.seconds[cause]))
        exact = {cause: 1000 * self.seconds[cause] / self.total for cause in causes}
        tenths = {cause: int(share) for cause, share in exact.items()}
        missing = 1000 - sum(tenths.values())
        for cause in sorted(causes, key=lambda cause: tenths[cause] - exact[cause])[:missing]:
            tenths[cause] += 1
        return {cause: share / 10 for cause, share in tenths.items()}

    def _hours(self, seconds: float) -> str:
        """Format hours with the decimals that give the total at least four digits."""
        decimals = max(0, 4 - len(str(int(self.total / 3600))))
        return f"{seconds / 3600:,.{decimals}f}"
