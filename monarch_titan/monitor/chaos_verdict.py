"""The result of a soak test: how much training was committed despite failures, and whether it is correct."""

from __future__ import annotations

import statistics
from collections import Counter
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table
from rich.text import Text

from monarch_titan.control import events
from monarch_titan.runtime.plurals import plural

MIN_OUTER_STEPS = 2
"""Minimum number of outer steps for a verdict: lost batches show only between consecutive ones."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ChaosVerdict:
    """The results of a soak test."""

    replicas: int
    outer_steps: int
    """Number of committed outer steps."""
    faults: int
    """Number of injected faults."""
    failures: int
    """Number of replica failures of any cause."""
    goodput: float | None
    """Committed windows as a share of those that all replicas would commit at the undisturbed pace. None if no outer
    step was undisturbed."""
    undisturbed: list[float]
    """Seconds from one outer step to the next where all replicas contributed to both and none failed between."""
    lost: int
    """Batches of each replica's rank 0 that were counted as seen but never trained on."""
    repeated: int
    """Batches that were trained into the global parameters twice."""
    differences: int
    """Outer steps in which replicas committed different states, on any rank."""

    @property
    def healthy(self) -> bool:
        """Whether at least one outer step committed and no error was detected."""
        return self.outer_steps > 0 and not (self.lost or self.repeated or self.differences)


class ChaosObserver:
    """Folds the events of a run into a ``ChaosVerdict``."""

    def __init__(self) -> None:
        self._replicas = 0
        self._faults = self._failures = 0
        self._failure_times: list[float] = []
        self._commits: dict[int, list[events.OuterStep]] = {}
        self._different: set[int] = set()

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.RunStarted():
                self._replicas = event.num_replicas
            case events.FaultInjected():
                self._faults += 1
            case events.ReplicaFailed():
                self._failures += 1
                self._failure_times.append(event.time)
            case events.OuterStep(committed=True):
                self._commits.setdefault(event.outer_step, []).append(event)
            case events.Restarted():  # later outer steps are undone
                self._commits = {step: each for step, each in self._commits.items() if step <= event.outer_step}
            case events.ReplicasDiffer():
                self._different.add(event.outer_step)

    def verdict(self) -> ChaosVerdict:
        """Return the verdict for the events so far."""
        undisturbed = self._undisturbed()
        lost, repeated = self._lost_and_repeated()
        return ChaosVerdict(
            replicas=self._replicas,
            outer_steps=len(self._commits),
            faults=self._faults,
            failures=self._failures,
            goodput=self._goodput(statistics.median(undisturbed)) if undisturbed else None,
            undisturbed=undisturbed,
            lost=lost,
            repeated=repeated,
            differences=len(self._different),
        )

    def _windows(self, outer_step: int) -> float:
        """Return the windows that an outer step has committed. A partly trained window counts with its share."""
        commits = self._commits.get(outer_step, [])
        return sum({event.replica: event.weight for event in commits if event.contributed}.values())

    def _committed_at(self, outer_step: int) -> float:
        return min(event.time for event in self._commits[outer_step])

    def _undisturbed(self) -> list[float]:
        durations = []
        for outer_step in sorted(self._commits):
            if {self._windows(outer_step - 1), self._windows(outer_step)} != {self._replicas}:
                continue
            begin = self._committed_at(outer_step - 1)
            end = self._committed_at(outer_step)
            if not any(begin <= time <= end for time in self._failure_times):
                durations.append(end - begin)
        return durations

    def _goodput(self, pace: float) -> float:
        first, *others = sorted(self._commits)
        seconds = self._committed_at(max(self._commits)) - self._committed_at(first)
        return sum(map(self._windows, others)) * pace / (self._replicas * seconds)

    def _lost_and_repeated(self) -> tuple[int, int]:
        """Count lost and repeated batches: gaps and overlaps between a shard's seen batches and its next window."""
        lost = repeated = 0
        for outer_step, commits in self._commits.items():
            before = Counter(tuple(event.seen_batches) for event in self._commits.get(outer_step - 1, []))
            for event in commits:
                if before and event.contributed:
                    ((seen, _),) = before.most_common(1)
                    gap = event.first_batch - seen[event.replica if event.shard is None else event.shard]
                    lost = lost + max(0, gap)
                    repeated = repeated + max(0, -gap)
        return lost, repeated


def print_verdict(console: Console, verdict: ChaosVerdict) -> None:
    """Print the results of a soak test and whether it passed."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, show_header=False)
    table.add_row("outer steps committed", str(verdict.outer_steps))
    table.add_row("failures", f"{verdict.failures}, of {plural(verdict.faults, 'injected fault')}")
    goodput = "unknown: no outer step was undisturbed"
    if verdict.goodput is not None:
        pace = (
            f"{statistics.median(verdict.undisturbed):.1f} s per outer step, the median of {len(verdict.undisturbed)}"
        )
        replicas = plural(verdict.replicas, "replica")
        goodput = f"{verdict.goodput:.1%} of what {replicas} commit undisturbed ({pace})"
    table.add_row("goodput", goodput)
    table.add_row("batches lost", _must_be_0(verdict.lost))
    table.add_row("batches repeated", _must_be_0(verdict.repeated))
    table.add_row("outer steps with different states", _must_be_0(verdict.differences))
    console.print()
    label, style = ("healthy", "bold green") if verdict.healthy else ("not healthy", "bold red")
    if verdict.healthy and verdict.outer_steps < MIN_OUTER_STEPS:
        label = f"too short to judge, with fewer than {MIN_OUTER_STEPS} outer steps"
        style = ""
    console.print(Text("Verdict: ", style="bold").append(label, style=style))
    console.print(table)


def _must_be_0(count: int) -> Text:
    return Text(str(count), style="red" if count else "")
