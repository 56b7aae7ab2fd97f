"""All that the page of a run shows, folded from its events.

Lines over a run of any length in a bounded number of points.

What each replica and spare did when.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from monarch_titan.control import events
from monarch_titan.monitor.committed_tokens import CommittedTokens
from monarch_titan.monitor.report import paragraph
from monarch_titan.monitor.step_means import StepMeans
from monarch_titan.monitor.summary import RunSummary, State

TOLD = 300
"""Failures and notes that a page has, the newest."""

MOST_POINTS = 12_000
"""Of all curves together."""


class History:
    """The run whose events it was called with; one that goes on from a checkpoint has the curves up to there, too."""

    def __init__(self) -> None:
        self.summary = RunSummary()
        self._loss: dict[int, Curve] = defaultdict(Curve)
        self._run_loss, self._validation, self._pace = Curve(), Curve(), Curve()
        self._own: dict[str, Curve] = defaultdict(Curve)
        """Numbers that a trainer of one's own has logged, each the mean over replicas."""
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._timeline, self._committed = Timeline(), CommittedTokens()
        self._own_means: dict[str, StepMeans] = defaultdict(lambda: StepMeans(from_all=False))
        self._bytes = 0
        self._devices: dict[str, str] = {}

    def _curves(self) -> list[Curve]:
        return [*self._loss.values(), self._run_loss, self._validation, self._pace, *self._own.values()]

    def __call__(self, event: events.Event) -> None:
        """Add one event."""
        match event:
            case events.RunStarted():
                self._begin_anew()
                self._resumes_at = 0
            case events.Resumed():
                self._resumes_at = event.step
            case events.HostsLent():
                self._devices.update(zip(event.hosts, event.devices, strict=False))
            case events.Step() | events.Validation() | events.Metrics() if self._resumes_at is not None:
                for curve in self._curves():
                    curve.forget_from(self._resumes_at + 1)
                self._resumes_at = None
        mean = self.summary.mean_loss
        self.summary(event)
        self._timeline(event, self.summary)
        self._committed(event)
        match event:
            case events.Step():
                if self.summary.replicas[event.replica].state is not State.HEALING:
                    self._loss[event.replica].add(event.step, event.loss)
                if (found := self.summary.mean_loss) is not None and found != mean:
                    self._run_loss.add(*found)
                    self._pace.add(found[0], self._tokens_per_second())
            case events.Validation() if found := self.summary.mean_validation:
                self._validation.add(*found)
            case events.Metrics():
                for name, value in event.values.items():
                    self._own_means[name].add(event.replica, event.step, value)
                    if found := self._own_means[name].newest(self.summary.training):
                        self._own[name].add(*found)
            case events.OuterStep():
                self._bytes += event.bytes

    _resumes_at: int | None = None
    """The step from which on curves begin anew with the next point."""

    def _tokens_per_second(self) -> float:
        return sum(replica.tokens_per_second or 0.0 for replica in self.summary.replicas.values())

    def page(self, run_dir: Path, *, lives: bool = False, now: float | None = None) -> dict[str, Any]:
        """What the page is given, in JSON's types; times are seconds since the start of the run."""
        summary = self.summary
        ended = summary.finished is not None or not lives
        elapsed = summary.elapsed if ended else summary.seconds_at(time.time() if now is None else now)
        remaining = None if ended else summary.remaining_seconds(time.time() if now is None else now)
        started = summary.started
        return {
            "name": run_dir.absolute().name,
            "folder": str(run_dir.absolute()),
            "began": None if started is None else started.time,
            "status": summary.status if summary.finished or lives else "no end recorded",
            "reason": summary.finished.reason if summary.finished else "",
            "elapsed": elapsed,
            "remaining": remaining,
            "step": summary.step,
            "steps": summary.steps,
            "loss": _number(summary.loss),
            "loss_step": None if summary.mean_loss is None else summary.mean_loss[0],
            "validation": summary.validation,
            "tokens_per_second": summary.tokens_per_second if ended else self._tokens_per_second(),
            "goodput": self._committed.total / elapsed if elapsed > 0 else 0.0,
            "outer_steps": summary.outer_steps,
            "resumed": summary.resumed,
            "participants": summary.participants,
            "wanted": None if started is None else started.num_replicas,
            "method": summary.method,
            "bytes": self._bytes,
            "replicas": self._replicas(),
            "hosts": self._hosts(),
            "timeline": self._told_timeline(),
            "failures": self._failures(),
            "failure_count": len(summary.all_failures),
            "failures_since": summary.parts[0].resumed,
            "recovered": sum(failure.back is not None for failure, _ in summary.all_failures),
            "notes": [[note.seconds, note.kind, note.text] for note in summary.notes[-TOLD:]],
            "curves": self._told_curves(),
        }

    def _replicas(self) -> list[dict[str, Any]]:
        return [
            {
                "replica": number,
                "state": replica.state.value,
                "step": replica.step,
                "loss": _number(replica.loss),
                "tokens_per_second": replica.tokens_per_second,
                "outer_steps": replica.outer_steps,
                "failures": len(replica.failures),
                "hosts": list(dict.fromkeys(replica.hosts)),
            }
            for number, replica in sorted(self.summary.replicas.items())
        ]

    def _hosts(self) -> list[dict[str, Any]]:
        replicas: dict[str, list[int]] = {host: [] for host in self._devices}
        for number, replica in sorted(self.summary.replicas.items()):
            for host in dict.fromkeys(replica.hosts):
                replicas.setdefault(host, []).append(number)
        return [
            {"host": host, "devices": self._devices.get(host, ""), "replicas": numbers}
            for host, numbers in replicas.items()
        ]

    def _told_timeline(self) -> dict[str, Any]:
        at = self.summary.seconds_at
        exchanges = [
            [event.replica, round(at(begin), 3), round(event.seconds, 3), event.committed, event.outer_step]
            for begin, event in self._timeline.exchanges
        ]
        return {
            "phases": {
                name: [[round(at(begin), 3), phase] for begin, phase in changes]
                for name, changes in self._timeline.phases.items()
            },
            "exchanges": exchanges,
            "quorums": [
                [round(at(members.begin), 3), quorum, sorted(members.replicas), members.of]
                for quorum, members in self._timeline.quorums.items()
            ],
        }

    def _failures(self) -> list[dict[str, Any]]:
        every = self.summary.all_failures
        return [
            {
                "number": len(every) - place,
                "time": self.summary.seconds_at(failure.event.time) if part is self.summary else None,
                "replica": failure.event.replica,
                "step": failure.event.step,
                "cause": failure.cause,
                "text": paragraph(failure, part, earlier=part is not self.summary),
                "back": None if failure.back is None else failure.back - failure.event.time,
                "log": failure.event.log,
                "last_lines": failure.event.last_lines,
            }
            for place, (failure, part) in enumerate(reversed(every[-TOLD:]))
        ]

    def _told_curves(self) -> dict[str, Any]:
        each = max(50, MOST_POINTS // max(1, len(self._curves())))
        return {
            "loss": {str(replica): curve.points(each) for replica, curve in sorted(self._loss.items())},
            "run_loss": self._run_loss.points(),
            "validation": self._validation.points(),
            "tokens_per_second": self._pace.points(),
            "own": {name: curve.points(each) for name, curve in sorted(self._own.items())},
        }


def _number(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


POINTS = 300
"""That a line has at least, once it had as many."""


class Curve:
    """Points with ascending x: where there are many, each is the mean of several."""

    def __init__(self) -> None:
        self._newest: tuple[float, float] | None = None
        self._points: list[tuple[float, float]] = []
        self._held: list[tuple[float, float]] = []
        self._each = 1
        """Points given for one that is kept."""

    def add(self, x: float, y: float) -> None:
        """Add a point, unless its value is no number. It replaces those at and after its place: they are done again."""
        if not math.isfinite(y):
            return
        if self._newest is not None and x <= self._newest[0]:
            self.forget_from(x)
        self._newest = x, y
        self._held.append((x, y))
        if len(self._held) < self._each:
            return
        self._points.append(_mean(self._held))
        self._held.clear()
        if len(self._points) == 2 * POINTS:
            self._points = _thinned(self._points, 2)
            self._each *= 2

    def forget_from(self, x: float) -> None:
        """Drop the points at this place and after it."""
        self._points = [point for point in self._points if point[0] < x]
        self._held = [point for point in self._held if point[0] < x]
        self._newest = next(reversed([*self._points, *self._held]), None)

    def points(self, most: int = 2 * POINTS) -> list[tuple[float, float]]:
        """All, or as many means as wanted; the last one is the newest point as it was added."""
        found = [*self._points, *([_mean(self._held)] if self._held else [])]
        found = _thinned(found, math.ceil(len(found) / most)) if len(found) > most else found
        return found if self._newest is None else [*found[:-1], self._newest]


def _thinned(points: list[tuple[float, float]], each: int) -> list[tuple[float, float]]:
    return [_mean(points[at : at + each]) for at in range(0, len(points), each)]


def _mean(points: list[tuple[float, float]]) -> tuple[float, float]:
    """Their mean value, where the last of them lies: a line ends where the run stands."""
    return points[-1][0], sum(value for _, value in points) / len(points)


MOST = 1000
"""Phases of one replica, exchanges of all and quorums that are kept."""

PHASES = {
    State.STARTING: "starting",
    State.TRAINING: "training",
    State.HEALING: "healing",
    State.BEHIND: "healing",
    State.WAITING: "finished",
    State.FINISHED: "finished",
    State.READY: "ready",
    State.RESPAWNING: "away",
    State.REALLOCATING: "away",
    State.LOST: "away",
    State.LEFT: "gone",
    State.STOPPED: "gone",
}

WORTH = ("away", "healing", "starting", "training", "ready", "finished", "gone")
"""Which phase is shown where there is no room for all, first the one that nobody must miss."""


@dataclass(slots=True)
class Members:
    """Who has come together in a quorum."""

    begin: float
    replicas: set[int] = field(default_factory=set)
    of: int = 0
    """How many replicas it has; some tell of it later."""


class Timeline:
    """Folds events into phases; times are epoch seconds. Called with each event after the summary was."""

    def __init__(self) -> None:
        self.phases: dict[str, list[tuple[float, str]]] = defaultdict(list)
        """Name of a replica or spare -> since when it does what, in order."""
        self.exchanges: deque[tuple[float, events.OuterStep]] = deque(maxlen=MOST)
        """When outer steps began; the newest."""
        self.quorums: dict[int, Members] = {}
        """The newest, by their id."""

    def __call__(self, event: events.Event, summary: RunSummary) -> None:
        """Add one event."""
        match event:
            case events.OuterStep():
                self.exchanges.append((event.time - event.seconds, event))
            case events.Quorum():
                members = self.quorums.setdefault(event.quorum_id, Members(event.time))
                members.replicas.add(event.replica)
                members.of = max(members.of, event.participants)
                if len(self.quorums) > MOST:
                    del self.quorums[next(iter(self.quorums))]
            case events.Step() | events.Metrics() | events.ReplicaState():
                if event.replica in summary.replicas:  # the event that is by far the most frequent
                    self._note(f"replica {event.replica}", event.time, summary.replicas[event.replica].state)
                return
        for number, replica in summary.replicas.items():
            self._note(f"replica {number}", event.time, replica.state)
        for number, state in summary.spares.items():
            self._note(f"spare {number}", event.time, state)

    def _note(self, name: str, time: float, state: State) -> None:
        phase, changes = PHASES[state], self.phases[name]
        if changes and changes[-1][1] == phase:
            return
        changes.append((time, phase))
        if len(changes) > MOST:
            self.phases[name] = _coarser(changes)


def _coarser(changes: list[tuple[float, str]]) -> list[tuple[float, str]]:
    """Half as many phases: of two in a row, the one that is worth more."""
    made: list[tuple[float, str]] = []
    for at in range(0, len(changes), 2):
        phase = min((phase for _, phase in changes[at : at + 2]), key=WORTH.index)
        if not made or made[-1][1] != phase:
            made.append((changes[at][0], phase))
    return made
