"""Failures with their circumstances, and the clock of a step or a batch that keeps failing.

A repeat shows where a fault is. Only time shows that it stays: a service or a file can be away for a while.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.runtime.timeouts import REPEAT_SECONDS, SHORTEST_REPEAT_SECONDS

HANG_FACTOR = 6
"""A batch that hangs gets this many times as long, because its read may only be blocked."""

TRIES = 5
"""Failures of one replica that count as much as ``SHORTEST_REPEAT_SECONDS``, so that a small job ends sooner."""

HOST_SETS = 3
"""Sets of hosts that must fail alike before a move is useless. Two bad ones in a row are too common."""


class FailureBlame(Enum):
    UNKNOWN = ""
    CODE = "code"
    DATA = "data"
    OUTAGE = "outage"
    HOST = "host"

    @property
    def ends_run(self) -> bool:
        """Whether only a person can help."""
        return self in (FailureBlame.CODE, FailureBlame.DATA)


@dataclass(kw_only=True, slots=True, eq=False)
class FailureIncident:
    """A failure with its circumstances."""

    owner: str
    """The replica or spare, such as ``replica1``."""
    cause: str = ""
    """For messages only."""
    kind: FailureKind = FailureKind.UNCLEAR
    fault: StateFault | None = None
    time: float = 0.0
    began: float = 0.0
    """The time at which its step began. A hang is noticed minutes later."""
    age: float = 0.0
    """Seconds for which the run had trained, in all its starts."""
    hosts: tuple[str, ...] = ()
    """The owner's hosts. In a local run, the owner's own name stands for its GPUs."""
    rank: int | None = None
    suspects: frozenset[str] = frozenset()
    """The host of that rank, or all if no rank is known."""
    step: int | None = None
    """None while it starts, and in its first exchange with peers: the steps before that do not test the network."""
    shard: int = 0
    batches: range = range(0)
    """The batches of that step in the shard. Empty once they are trained, and in a run without peers."""
    trained: int = 0
    """Steps that the attempt had trained before that step."""
    had_worked: bool = False
    """Whether it has failed where a host or an outage is the likely cause, and not the code or the data.

    That is while ``step`` is None, or in the first step after a restart if the run has passed that step. For example, a
    replica returns from step 500 to its copy of step 480, and fails at once in step 481. It is false for a step that
    keeps failing after training, for the kinds of failure that always count, and for a lack of hosts.
    """
    had_begun: bool = False
    """Whether its trainers were built, and so may have used a state."""
    progress: int = 0
    """The highest step that this start had committed."""
    returns: int = 0
    """The times that this start had returned to a checkpoint."""

    # Set afterwards
    counted: bool = True
    moved: bool = False
    awaited_peer: bool = False
    has_blamed_host: bool = False
    step_passed: bool = False
    """Whether a replica has got past that step since, or an outage has explained the failure."""
    batch_passed: bool = False
    """Whether a replica has got past those batches since."""

    @property
    def may_be_users(self) -> bool:
        """Whether the code or the data can cause such a failure."""
        return not self.kind.is_external and self.fault in (None, StateFault.DIVERGED)

    @property
    def patience(self) -> float:
        """Seconds for which such failures may go on. A new job has little to lose, and probably a bug."""
        return min(self.age, REPEAT_SECONDS)

    def place(self, blame: FailureBlame) -> str:
        """Name its batches for the data, and else its step. Batches count from 0, as in ``batches_skipped``."""
        if blame is not FailureBlame.DATA:
            return f"step {self.step}"
        batches = self.batches
        numbers = f"batch {batches[0]}" if len(batches) == 1 else f"batches {batches[0]} to {batches[-1]}"
        return f"{numbers} of shard {self.shard}"

    def has_batch_of(self, other: FailureIncident) -> bool:
        overlaps = max(self.batches.start, other.batches.start) < min(self.batches.stop, other.batches.stop)
        return self.shard == other.shard and overlaps

    def is_elsewhere_than(self, other: FailureIncident) -> bool:
        """Return whether the hosts of an earlier failure cannot have caused this one."""
        if other.rank == self.rank:
            return other.suspects.isdisjoint(self.hosts)
        return set(other.hosts).isdisjoint(self.hosts)  # the rank that fails first may be a victim of another host


def host_sets(failures: Sequence[FailureIncident]) -> int:
    """Return on how many different sets of hosts some failures have happened, up to ``HOST_SETS``."""
    different: list[FailureIncident] = []
    for each in failures:
        if len(different) < HOST_SETS and all(each.is_elsewhere_than(before) for before in different):
            different.append(each)
    return len(different)


class RepeatedFailure:
    """The failures at one step (blame ``CODE``) or one batch (blame ``DATA``), which no replica has got past.

    Args:
        longest: ``max_outage_seconds``.
    """

    def __init__(self, blame: FailureBlame, failures: Sequence[FailureIncident], longest: float) -> None:
        self.blame = blame
        self.failures = failures
        self.place = failures[0].place(blame)
        self.tries = Counter(each.owner for each in failures)
        seconds = failures[0].patience
        usual_kind = statistics.mode(each.kind for each in failures)
        if usual_kind is FailureKind.OUTAGE:  # one file is away, while the other replicas train
            seconds = longest
        elif usual_kind is FailureKind.HANG and blame is FailureBlame.DATA:
            seconds *= HANG_FACTOR
        # In a run's first minute, two unrelated crashes would outlast that time.
        self._needs_tries = seconds < SHORTEST_REPEAT_SECONDS and max(self.tries.values()) < TRIES
        self._deadline = failures[0].time + min(SHORTEST_REPEAT_SECONDS if self._needs_tries else seconds, longest)

    @property
    def seconds_left(self) -> float:
        """0 if the end depends only on the next few tries."""
        return 0.0 if self._needs_tries else max(0.0, self._deadline - self.failures[-1].time)

    @property
    def is_due(self) -> bool:
        """Whether a step that began after the deadline has failed."""
        return self.failures[-1].began >= self._deadline

    @property
    def is_due_next(self) -> bool:
        """Whether the next repeat would come after the deadline."""
        *_, before, last = self.failures
        return last.time + (last.time - before.time) >= self._deadline

    @property
    def has_tried_other_hosts(self) -> bool:
        """A replica that asks for other hosts gets its own again if there are none."""
        return len(self.tries) > 1 or any(each.moved for each in self.failures)

    @property
    def has_just_moved(self) -> bool:
        """Whether the last failure is in the very first step after its owner's first change of hosts."""
        *earlier, last = self.failures
        moves = [each.moved for each in earlier if each.owner == last.owner]
        return not last.trained and sum(moves) == 1 and moves[-1]

    @property
    def clears_hosts(self) -> bool:
        """Whether other hosts would not help. Hosts that have trained up to the failure have shown that they work."""
        after_training = [each for each in self.failures if each.trained]
        return host_sets(after_training) > 1 or host_sets(self.failures) >= HOST_SETS
