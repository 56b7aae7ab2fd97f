"""A run's outliers, the windows that they have discarded, and its skipped batches. A long series gets few lines."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from monarch_titan.control import events

SHOWN_IN_A_ROW = 6
"""Number of consecutive skips in a shard, or outliers that stay in the weights, that get a line each. Where gradients
are averaged, every step can add one."""

MAX_FINDINGS = 300

DISCARDING = ("left out", "window dropped", "window undone")
"""The actions after which a window is not in the weights."""


def is_refused(event: events.OuterStep) -> bool:
    """Return whether the members have thrown a sum away to repeat it, although none of them has failed."""
    return (event.error or "").startswith((events.HAS_OUTLIER, events.WRONG_SUM))


@dataclass(frozen=True, kw_only=True, slots=True)
class OutlierFinding:
    """An outlier or a spike, with the first step of its window."""

    event: events.OutlierFound
    first_step: int
    in_a_row: int
    """Number of consecutive windows with the same finding, including this one."""
    repeated_steps: int
    """``OuterStep.repeated_steps`` at that time."""


class OutlierSummary:
    """Folds the events of one start of a run."""

    def __init__(self) -> None:
        self.windows: Counter[int] = Counter()
        """Replica -> windows in which it was an outlier, including spikes."""
        self.alone: Counter[int] = Counter()
        """Replica -> its findings other than spikes."""
        self.spikes = 0
        """Spikes in all replicas. One that lasts for several windows counts once."""
        self.findings: dict[object, OutlierFinding] = {}
        """The recent findings, oldest first. All replicas' reports of a spike are one finding."""
        self.last_with_checkpoint: events.OutlierFound | None = None
        self.skipped_batches = 0
        """Batches of each rank, in all shards together."""
        self.has_skipped = False
        """Whether this start has skipped batches, or resumes from a state that has."""
        self.readers: dict[int, int] = {}
        """Shard -> the last replica that had a window discarded while it read this shard."""
        self._averages_gradients = False
        self._resumed = 0
        self._last_commit = 0
        self._repeated_steps = 0
        self._began: dict[int, int] = {}
        """Replica -> the step after which its window began."""
        self._discarded: dict[int, int] = {}
        """Replica -> last step of its discarded window, until the next one begins."""
        self._series: dict[int, tuple[int, int]] = {}
        """Shard -> the end of its last skipped batches, and the skips in a row up to there."""

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.RunStarted():
                self._averages_gradients = event.method == "none"
            case events.Resumed():
                self._resumed = self._last_commit = event.step
                self._repeated_steps = event.repeated_steps
            case events.OuterStep(committed=True):
                self._last_commit = event.step
                self._repeated_steps = event.repeated_steps
                self._begin_window(event.replica, event.step)
                self.has_skipped = self.has_skipped or event.skipped_batches > 0
            case events.SourceUsed() | events.ReplicaRejoined():
                self._begin_window(event.replica, min(self._last_commit, event.step))
            case events.OutlierFound():
                self._add(event)
            case events.BatchesSkipped():
                self.has_skipped = True
                end, _ = self._series.get(event.shard, (0, 0))
                self.skipped_batches += event.batches if event.first_batch + event.batches != end else 0
                self._series[event.shard] = event.first_batch + event.batches, self._skips_before(event) + 1

    def first_step(self, event: events.OutlierFound) -> int:
        """Return the first step of the window that the current event is about."""
        return event.step if self._averages_gradients else self._began.get(event.replica, self._resumed) + 1

    def is_discarded(self, event: events.Step | events.Validation | events.Metrics) -> bool:
        """Return whether a step is discarded already. Where gradients are averaged, it is logged after the verdict."""
        return event.step == self._discarded.get(event.replica)

    def is_new(self, event: events.OutlierFound | events.BatchesSkipped) -> bool:
        """Return whether an event that is not folded yet deserves a line."""
        if isinstance(event, events.BatchesSkipped):
            return self._skips_before(event) < SHOWN_IN_A_ROW
        if self._is_known_spike(event):
            return False
        return event.action in DISCARDING or self._findings_before(event) < SHOWN_IN_A_ROW

    def _begin_window(self, replica: int, step: int) -> None:
        self._began[replica] = step
        self._discarded.pop(replica, None)

    def _add(self, event: events.OutlierFound) -> None:
        if event.action != "differs":
            self.windows[event.replica] += 1
        if event.action in DISCARDING:
            self.readers[event.shard] = event.replica
            self._discarded[event.replica] = event.step
        if event.checkpoint:
            self.last_with_checkpoint = event
        if self._is_known_spike(event):
            return
        before = self._findings_before(event)
        if not event.in_all:
            self.alone[event.replica] += 1
        elif not before:
            self.spikes += 1
        finding = OutlierFinding(
            event=event, first_step=self.first_step(event), in_a_row=before + 1, repeated_steps=self._repeated_steps
        )
        self.findings[_key(event, event.step)] = finding
        if len(self.findings) > MAX_FINDINGS:
            del self.findings[next(iter(self.findings))]

    def _is_known_spike(self, event: events.OutlierFound) -> bool:
        return event.in_all and _key(event, event.step) in self.findings

    def _findings_before(self, event: events.OutlierFound) -> int:
        previous = self.findings.get(_key(event, self.first_step(event) - 1))
        return previous.in_a_row if previous else 0

    def _skips_before(self, event: events.BatchesSkipped) -> int:
        end, skips = self._series.get(event.shard, (0, 0))
        return skips if event.first_batch == end else 0


def _key(event: events.OutlierFound, step: int) -> object:
    return None if event.in_all else event.replica, step, event.action, event.checkpoint
