"""When to relaunch a failed replica, and where."""

from __future__ import annotations

from dataclasses import dataclass, fields
from enum import Enum

from monarch_titan.control.import_path import imported
from monarch_titan.released import OldNames


class Action(Enum):
    START = "start"
    RESPAWN = "respawn"
    REALLOCATE = "reallocate"
    GIVE_UP = "give up"


@dataclass(kw_only=True, slots=True)
class RecoveryPolicy(metaclass=OldNames):
    """Respawn in place first, ask for new hosts every ``respawns`` failures, then give up.

    Failures are counted in a row: an outer step that the replica commits, or a new step where none are taken, sets the
    count back to 0, so that a month-long run is not ended by the sum of its small accidents.
    """

    SECTION = "monarch.recovery"

    respawns: int = 4
    """Failures in a row that a replica may have on one allocation; by default at most ``max_failures``."""

    max_failures: int = 16
    """Failures in a row after which a replica is given up."""

    backoff_seconds: float = 1.0
    """Wait before the second relaunch in a row; doubles with each further one. The first one is immediate."""

    max_backoff_seconds: float = 60.0
    """The longest wait before a relaunch; by default at least ``backoff_seconds``."""

    commit_retries: int = 3
    """Outer steps in a row that may fail to commit before the trainer stops with the cause."""

    hang_timeout_seconds: float = 10.0
    """A rank that gives no sign of life for this long has hung, unless its steps take long."""

    hang_timeout_factor: float = 10.0
    """A step that takes this many times as long as the longest of the last 100 has hung, and so has a rank that gives
    no sign of life for that long; ``hang_timeout_seconds`` where that is more."""

    straggler_factor: float = 3.0
    """A replica that trains this many times as long for an outer step as its peers, twice in a row, is reported: they
    wait for it."""

    stall_timeout_seconds: float = 600.0
    """Longest time for what has no usual length: loading libraries, starting until the end of the second step, a batch
    that is late, saving, validating. By default at least ``hang_timeout_seconds``."""

    policy: str = ""
    """Import path of a class of your own, derived from ``monarch_titan.RecoveryPolicy``, that decides what follows a
    failure."""

    def load_policy(self) -> RecoveryPolicy:
        """The one that ``policy`` names, with these options. Raises what importing it does, and TypeError where it is
        none."""
        if not self.policy:
            return self
        kind = imported(self.policy)
        if not (isinstance(kind, type) and issubclass(kind, RecoveryPolicy)):
            raise TypeError("it is not derived from monarch_titan.RecoveryPolicy")
        return kind(**{each.name: getattr(self, each.name) for each in fields(RecoveryPolicy)})

    own = load_policy  # the released name

    def __init_subclass__(cls, **keywords: object) -> None:
        super(RecoveryPolicy, cls).__init_subclass__(**keywords)  # a dataclass with slots needs the arguments
        if "own" in vars(cls):
            cls.load_policy = cls.own

    def next(self, failures: int, cause: str = "") -> Action:
        """The action after a failure, which was one of this many in a row (1 or more)."""
        if failures >= self.max_failures:
            return Action.GIVE_UP
        return Action.REALLOCATE if failures % self.respawns == 0 else Action.RESPAWN

    def delay(self, failures: int) -> float:
        """Seconds to wait before the relaunch that follows this many failures in a row."""
        if failures <= 1:
            return 0.0
        doublings = min(failures - 2, 100)  # a float has no more than 1023
        return min(self.max_backoff_seconds, self.backoff_seconds * 2.0**doublings)
