"""What a member tells its peers about its window, as one row of the summed buffer."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from monarch_titan.quorum.outliers.rule import LIMITS, WindowStatistics, WindowStats

COLUMNS = 5 + len(LIMITS) + len(WindowStats())


class MemberRole(IntEnum):
    """A member's role in an attempt. An absent replica's row has 0."""

    TRAINED = 1
    IDLE = 2
    """It has healed, or has no data."""
    LEFT_OUT = 3
    """It was an outlier in an earlier attempt at this outer step, and has healed since."""


@dataclass(frozen=True, slots=True)
class MemberRow:
    role: MemberRole
    batches: int
    """Batches of each rank in the window."""
    window: WindowStatistics
    is_last: bool = False
    """Whether the run has no later window, in which a peer could train these batches."""
    was_damaged: bool = False
    """For LEFT_OUT: whether it had statistics that training cannot produce."""
    exceeded: tuple[tuple[str, float], ...] = ()
    """For LEFT_OUT: the name and the value of each statistic that was above its limit."""

    def encode(self) -> list[float]:
        head = self.role, self.batches, self.window.shard, self.is_last, self.was_damaged
        return [*head, *(dict(self.exceeded).get(name, 0.0) for name in LIMITS), *self.window.stats]

    @classmethod
    def decode(cls, columns: list[float]) -> MemberRow:
        role, batches, shard, is_last, was_damaged, *numbers = columns
        exceeded = tuple((name, value) for name, value in zip(LIMITS, numbers, strict=False) if value)
        window = WindowStatistics(int(shard), WindowStats(*numbers[len(LIMITS) :]))
        return cls(MemberRole(int(role)), int(batches), window, bool(is_last), bool(was_damaged), exceeded)
