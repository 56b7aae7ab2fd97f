"""The policy that decides when and where a failed replica restarts."""

from __future__ import annotations

from dataclasses import dataclass, fields
from enum import Enum
from typing import Literal

from monarch_titan.runtime.assignments import WatchedAttributes
from monarch_titan.runtime.import_path import imported

WINDOW_FACTOR = 1.25
"""The default of ``max_window_factor``."""


class Action(Enum):
    START = "start"
    RESPAWN = "respawn"
    REALLOCATE = "reallocate"
    GIVE_UP = "give up"


@dataclass(kw_only=True, slots=True)
class RecoveryPolicy(WatchedAttributes):
    """Restart a failed replica on its hosts, request new hosts every ``respawns`` failures, and finally give up.

    Only consecutive failures count. The count resets when the replica commits an outer step or, in a run without outer
    steps, reaches a new step.
    """

    respawns: int = 4
    """Consecutive failures after which a replica gets new hosts. The default is capped at ``max_failures``."""

    max_failures: int = 16
    """Consecutive failures after which a replica is no longer restarted. Once the run has trained, lost hosts and
    outages do not count. With the default value, the failures must also have lasted for an hour, or for as long as the
    run had trained."""

    max_outage_seconds: float = 21600.0
    """Time for which a run that has trained waits out an outage: errors of storage, of the network or of GPUs in all
    replicas, or failures of all their restarts. It also limits the hour for which a step or a batch may keep
    failing."""

    max_host_wait_seconds: float = 604800.0
    """Time for which a run that has trained waits if it has too few hosts to take an outer step. With the scheduler
    ``allocation``, the limit also holds before that, and the default value stands for 600."""

    backoff_seconds: float = 1.0
    """Delay before the second consecutive restart; it doubles with each further one. The first restart is immediate."""

    max_backoff_seconds: float = 60.0
    """Maximum delay before a restart. The default is at least ``backoff_seconds``."""

    heal_within_window: bool = True
    """Heal a restarted replica at once, so that it trains the rest of the window. If false, it waits for the next outer
    step."""

    commit_retries: int = 3
    """Consecutive outer steps that may fail to commit before the trainer stops and reports the cause. Attempts in
    which a peer failed do not count."""

    hang_timeout_seconds: float = 10.0
    """Minimum time without a heartbeat or a finished step after which a rank counts as hung."""

    hang_timeout_factor: float = 10.0
    """Hang timeout as a multiple of the longest of the last 100 steps. The result is at least
    ``hang_timeout_seconds`` and at most ``stall_timeout_seconds``."""

    straggler_factor: float = 3.0
    """Report a replica as slow if it trains this many times as long as its peers for two consecutive outer steps."""

    max_window_factor: float = WINDOW_FACTOR
    """A replica that would train this many times as long as most others, and 5 s longer, ends its window early. After
    5 such windows in a row it is replaced. 0 makes the others wait."""

    outliers: Literal["leave_out", "skip", "report", "off"] = "leave_out"
    """What to do about a replica whose loss, gradients, weights or optimizer are finite but far from its peers' and
    from the run's recent values. Only ``skip`` drops data."""

    max_spike_steps: int = 100
    """With ``outliers = "skip"``: steps for which windows with a spike are repeated on the next data. If it lasts
    longer, the run saves and fails."""

    stall_timeout_seconds: float = 600.0
    """Timeout of phases whose duration varies: imports, data loading, checkpoints, validation. Until the end of the
    second step, ``comm.init_timeout_seconds`` applies if it is longer. The default is at least
    ``hang_timeout_seconds``."""

    copy_interval: int | None = None
    """Steps between two in-memory checkpoints, from which a failed replica resumes. 0 turns them off. Default:
    chosen during training so that they take less than 1% of the time."""

    copies: int = 0
    """Number of other hosts of the replica that also keep each rank's in-memory checkpoint, so that it survives the
    loss of a host."""

    policy: str = ""
    """Import path of a ``monarch_titan.RecoveryPolicy`` subclass that chooses the action after a failure."""

    def load_policy(self) -> RecoveryPolicy:
        """Instantiate the class that ``policy`` names with these options, or return self if it is empty.

        Raises any error of the import, and TypeError if the class is not a RecoveryPolicy.
        """
        if not self.policy:
            return self
        kind = imported(self.policy)
        if not (isinstance(kind, type) and issubclass(kind, RecoveryPolicy)):
            raise TypeError("it is not derived from monarch_titan.RecoveryPolicy")
        return kind(**{each.name: getattr(self, each.name) for each in fields(RecoveryPolicy)})

    def next(self, failures: int, cause: str = "") -> Action:
        """Choose the action after this many consecutive failures (1 or more)."""
        if failures >= self.max_failures:
            return Action.GIVE_UP
        return Action.REALLOCATE if failures % self.respawns == 0 else Action.RESPAWN

    def delay(self, failures: int) -> float:
        """Return the seconds to wait before a restart after this many consecutive failures."""
        if failures <= 1:
            return 0.0
        doublings = min(failures - 2, 100)  # a float overflows after 1023
        return min(self.max_backoff_seconds, self.backoff_seconds * 2.0**doublings)
