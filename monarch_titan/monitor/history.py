"""The dashboard's data, folded from a run's events: curves and a timeline whose size is bounded for any run length.

A window that is left out is drawn again from the other replicas, and one that is undone loses its points. TensorBoard's
curves are corrected too, but W&B and Prometheus keep the points that they have.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from monarch_titan.control import events
from monarch_titan.monitor.formats import first_line, spaced
from monarch_titan.monitor.notes import outlier_line, paragraph
from monarch_titan.monitor.outliers import DISCARDING, is_refused
from monarch_titan.monitor.readings import READINGS
from monarch_titan.monitor.replica_summary import State
from monarch_titan.monitor.step_means import StepMeans
from monarch_titan.monitor.summary import RunSummary

MAX_SHOWN = 300
"""Number of recent failures and notes on the page."""

MAX_POINTS = 12_000
"""Point budget shared by all curves."""

CURVE_POINTS = 300
"""Number of points that a curve keeps when it is downsampled."""

MAX_TIMELINE_ENTRIES = 1000
"""Limit on each of: phases per replica, exchanges, quorums."""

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

PHASE_PRIORITY = ("away", "healing", "starting", "training", "ready", "finished", "gone")
"""Phases by descending priority, for merging them in a full timeline."""


class PageData:
    """Folds events into the page's data. A resumed run keeps the earlier curves up to its checkpoint."""

    def __init__(self) -> None:
        self.summary = RunSummary()
        self._loss: dict[int, Curve] = defaultdict(Curve)
        self._run_loss = Curve()
        self._validation = Curve()
        self._throughput = Curve()
        self._custom: dict[str, Curve] = defaultdict(Curve)
        """Custom metrics, averaged over replicas."""
        self._readings = {reading: Curve() for reading in READINGS}
        self._update_norms: dict[int, Curve] = defaultdict(Curve)
        self._valid_until: int | None = None
        """Step after which all curves are truncated when the next point arrives."""
        self._reset()

    def _reset(self) -> None:
        self._timeline = Timeline()
        self._custom_means: dict[str, StepMeans] = defaultdict(
            lambda: StepMeans(from_all=False, window=self.summary.sync_steps)
        )
        self._mean: tuple[int, float] | None = None
        """The run's loss after the last event."""
        self._validated: tuple[int, float] | None = None
        self._bytes = 0
        self._devices: dict[str, str] = {}

    def _curves(self) -> list[Curve]:
        groups = self._loss, self._custom, self._readings, self._update_norms
        return [self._run_loss, self._validation, self._throughput, *(each for by in groups for each in by.values())]

    def __call__(self, event: events.Event) -> None:
        self.summary(event)
        match event:
            case events.RunStarted():
                self._reset()
                self._valid_until = self._on_axis(self.summary.step)
            case events.Resumed() | events.Restarted(source="checkpoint"):
                self._valid_until = self._on_axis(self.summary.step)
            case events.HostsLent():
                self._devices.update(zip(event.hosts, event.devices, strict=False))
            case events.Step() | events.OuterStep() | events.Validation() | events.Metrics() if (
                self._valid_until is not None
            ):
                for curve in self._curves():
                    curve.forget_from(self._valid_until + 1)
                self._valid_until = None
        self._timeline(event, self.summary)
        match event:
            case events.OutlierFound() if event.action in DISCARDING:
                self._discard(event)
            case events.Step() | events.Metrics() if self.summary.outliers.is_discarded(event):
                pass
            case events.Step():
                if self.summary.replicas[event.replica].state is not State.HEALING:
                    self._loss[event.replica].add(self._on_axis(event.step), event.loss)
            case events.Metrics():
                for name, value in event.values.items():
                    self._custom_means[name].add(event.replica, event.step, value)
                    if point := self._custom_means[name].newest(self.summary.training):
                        self._custom[name].add(self._on_axis(point[0]), point[1])
            case events.OuterStep():
                self._bytes += event.bytes
                if event.update_norm is not None:
                    self._update_norms[event.replica].add(event.step + event.repeated_steps, event.update_norm)
        self._add_mean(event)
        if not isinstance(event, events.Step | events.Metrics):
            self._add_validation(event)

    def _on_axis(self, step: int) -> int:
        """Return a step's place in the curves. A repeated step comes after the first one, which may have a spike."""
        return step + self.summary.repeated_steps

    def _discard(self, event: events.OutlierFound) -> None:
        """Draw a window again without an outlier's values."""
        first = self.summary.outliers.first_step(event)
        self._loss[event.replica].forget_from(self._on_axis(first))
        averaged = [(self._run_loss, self.summary.losses), (self._validation, self.summary.validations)]
        for name, means in self._custom_means.items():
            means.discard(event, first)
            averaged.append((self._custom[name], means))
        for curve, means in averaged:
            curve.forget_from(self._on_axis(first))
            for mean in means.since(first):
                curve.add(self._on_axis(mean.step), mean.value)
        for curve in self._readings.values():
            curve.forget_from(self._on_axis(first))
        for mean in self.summary.losses.since(first):
            for reading, value in mean.readings.items():
                self._readings[reading].add(self._on_axis(mean.step), value)

    def _add_validation(self, event: events.Event) -> None:
        """Draw the run's validation loss if it is new. It can advance without a report, as in ``_add_mean``."""
        before = self._validated
        self._validated = self.summary.mean_validation
        if self._validated and (isinstance(event, events.Validation) or not before or self._validated[0] > before[0]):
            self._validation.add(self._on_axis(self._validated[0]), self._validated[1])

    def _add_mean(self, event: events.Event) -> None:
        """Draw the run's loss if it is new. It also advances when an awaited replica skips steps, fails or leaves."""
        before = self._mean
        self._mean = self.summary.mean_loss
        if self._mean is None:
            return
        if isinstance(event, events.Step):  # after a return to a checkpoint, a step can have the same loss again
            is_new = self._mean != before or self._mean == (event.step, event.loss)
        else:  # a step that is drawn keeps the loss of a replica that has gone since
            is_new = before is None or self._mean[0] > before[0]
        if is_new:
            step = self._on_axis(self._mean[0])
            self._run_loss.add(step, self._mean[1])
            self._throughput.add(step, self._tokens_per_second())
            for reading, value in self.summary.readings.items():
                self._readings[reading].add(step, value)

    def _tokens_per_second(self) -> float:
        return sum(replica.tokens_per_second or 0.0 for replica in self.summary.replicas.values())

    def page(self, run_dir: Path, *, lives: bool = False, now: float | None = None) -> dict[str, Any]:
        """Return the page's data in JSON types. Times are seconds since the start of the run."""
        summary = self.summary
        ended = summary.finished is not None or not lives
        now = time.time() if now is None else now
        elapsed = summary.elapsed if ended else summary.seconds_at(now)
        remaining = None if ended else summary.remaining_seconds(now)
        hours = summary.all_hours() if ended else summary.all_hours(now)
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
            "repeated_steps": summary.repeated_steps,
            "loss": _finite(summary.loss),
            "loss_step": None if summary.mean_loss is None else summary.mean_loss[0],
            "validation": summary.validation,
            "tokens_per_second": summary.tokens_per_second if ended else self._tokens_per_second(),
            "goodput": summary.committed_tokens / elapsed if elapsed > 0 else 0.0,
            "outer_steps": summary.outer_steps,
            "resumed": summary.resumed,
            "participants": summary.participants,
            "wanted": None if started is None else started.num_replicas,
            "method": summary.method,
            "bytes": self._bytes,
            "replicas": self._replicas(),
            "hosts": self._hosts(),
            "hosts_title": summary.hosts.headline or "Hosts",
            "hours": {"title": hours.title, "rows": hours.rows()},
            "outage": None if summary.outage is None else first_line(summary.outage.reason),
            "timeline": self._timeline_data(),
            "checkpoints": [
                [round(summary.seconds_at(each.time), 3), each.step, each.cost] for each in summary.checkpoints.complete
            ],
            "failures": self._failures(),
            "failure_count": len(summary.all_failures),
            "failures_since": summary.parts[0].resumed,
            "recovered": sum(failure.back is not None for failure, _ in summary.all_failures),
            "outliers": self._outliers(),
            "spikes": summary.outliers.spikes,
            "notes": [[note.seconds, note.kind, note.text] for note in summary.notes[-MAX_SHOWN:]],
            "curves": self._curve_data(),
        }

    def _replicas(self) -> list[dict[str, Any]]:
        return [
            {
                "replica": number,
                "state": replica.state.value,
                "step": replica.step,
                "loss": _finite(replica.loss),
                "tokens_per_second": replica.tokens_per_second,
                "outer_steps": replica.outer_steps,
                "failures": len(replica.failures),
                "outliers": self.summary.outliers.alone[number],
                "steps_cut": replica.steps_cut,
                "waiting_seconds": replica.waiting_seconds,
                "hosts": list(dict.fromkeys(replica.hosts)),
            }
            for number, replica in sorted(self.summary.replicas.items())
        ]

    def _outliers(self) -> list[dict[str, Any]]:
        return [
            {
                "time": self.summary.seconds_at(each.event.time),
                "replica": None if each.event.in_all else each.event.replica,
                "first_step": each.first_step,
                "step": each.event.step,
                "discarded": each.event.action in DISCARDING,
                "text": outlier_line(each.event, self.summary),
            }
            for each in self.summary.outliers.findings.values()
        ]

    def _hosts(self) -> list[dict[str, Any]]:
        """Return a row for each group of hosts that are alike, beginning with those that have failed."""
        table = self.summary.hosts
        users: dict[str, list[str]] = defaultdict(list)
        for number, replica in sorted(self.summary.replicas.items()):
            for name in dict.fromkeys(replica.hosts):
                users[name].append(f"replica {number}")
        troubled = {host.name: host for host in table.troubled()}
        rows: dict[object, dict[str, Any]] = {}
        for name in dict.fromkeys([*troubled, *users, *table.by_name]):
            row: dict[str, Any] = {"devices": self._devices.get(name, "")}
            if (host := table.by_name.get(name)) is None:
                row |= {"state": "released" if table.is_complete else "", "owner": ", ".join(users[name])}
            else:
                row |= {"state": host.state, "owner": spaced(host.owner), "reason": host.reason}
            if name in troubled:
                row |= {"since": troubled[name].since, "failures": troubled[name].failures}
            rows.setdefault(tuple(row.values()), row | {"names": []})["names"].append(name)
        return list(rows.values())

    def _timeline_data(self) -> dict[str, Any]:
        at = self.summary.seconds_at
        exchanges = [
            [
                event.replica,
                round(at(begin), 3),
                round(event.seconds, 3),
                event.committed,
                event.outer_step,
                waited,
                is_refused(event),
            ]
            for begin, waited, event in self._timeline.exchanges
        ]
        return {
            "phases": {
                name: [[round(at(begin), 3), phase] for begin, phase in changes]
                for name, changes in self._timeline.phases.items()
            },
            "exchanges": exchanges,
            "quorums": [
                [round(at(members.begin), 3), quorum, sorted(members.replicas), members.size]
                for quorum, members in self._timeline.quorums.items()
            ],
        }

    def _failures(self) -> list[dict[str, Any]]:
        failures = self.summary.all_failures
        return [
            {
                "number": len(failures) - index,
                "time": self.summary.seconds_at(failure.event.time) if start is self.summary else None,
                "replica": failure.event.replica,
                "step": failure.event.step,
                "cause": failure.cause,
                "text": paragraph(failure, start, earlier=start is not self.summary),
                "back": None if failure.back is None else failure.back - failure.event.time,
                "log": failure.event.log,
                "last_lines": failure.event.last_lines,
            }
            for index, (failure, start) in enumerate(reversed(failures[-MAX_SHOWN:]))
        ]

    def _curve_data(self) -> dict[str, Any]:
        limit = max(50, MAX_POINTS // max(1, len(self._curves())))
        return {
            "loss": {str(replica): curve.points(limit) for replica, curve in sorted(self._loss.items())},
            "run_loss": self._run_loss.points(),
            "validation": self._validation.points(),
            "tokens_per_second": self._throughput.points(),
            "readings": {
                reading.title: points for reading, curve in self._readings.items() if (points := curve.points(limit))
            },
            "update_norms": {
                str(replica): curve.points(limit) for replica, curve in sorted(self._update_norms.items())
            },
            "custom": {name: curve.points(limit) for name, curve in sorted(self._custom.items())},
        }


def _finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


class Curve:
    """Points with ascending x, downsampled by averaging once there are many."""

    def __init__(self) -> None:
        self._newest: tuple[float, float] | None = None
        self._points: list[tuple[float, float]] = []
        self._pending: list[tuple[float, float]] = []
        self._stride = 1
        """Number of added points per stored point."""

    def add(self, x: float, y: float) -> None:
        """Add a point if its value is finite. It replaces the points from ``x`` on, whose steps are being repeated."""
        if not math.isfinite(y):
            return
        if self._newest is not None and x <= self._newest[0]:
            self.forget_from(x)
        self._newest = x, y
        self._pending.append((x, y))
        if len(self._pending) < self._stride:
            return
        self._points.append(_mean(self._pending))
        self._pending.clear()
        if len(self._points) == 2 * CURVE_POINTS:
            self._points = _downsample(self._points, 2)
            self._stride *= 2

    def forget_from(self, x: float) -> None:
        """Drop the points from ``x`` on, and with them every average that includes one."""
        self._points = [point for point in self._points if point[0] < x]
        self._pending = [point for point in self._pending if point[0] < x]
        self._newest = next(reversed([*self._points, *self._pending]), None)

    def points(self, limit: int = 2 * CURVE_POINTS) -> list[tuple[float, float]]:
        """Return at most ``limit`` points. The last one is the newest point, not an average."""
        points = [*self._points, *([_mean(self._pending)] if self._pending else [])]
        points = _downsample(points, math.ceil(len(points) / limit)) if len(points) > limit else points
        return points if self._newest is None else [*points[:-1], self._newest]


def _downsample(points: list[tuple[float, float]], stride: int) -> list[tuple[float, float]]:
    return [_mean(points[at : at + stride]) for at in range(0, len(points), stride)]


def _mean(points: list[tuple[float, float]]) -> tuple[float, float]:
    """Return the mean value at the last point's x, so that a curve ends at the current step."""
    return points[-1][0], sum(value for _, value in points) / len(points)


@dataclass(slots=True)
class QuorumMembers:
    """The members of a quorum."""

    begin: float
    replicas: set[int] = field(default_factory=set)
    size: int = 0
    """Size of the quorum. Some members may not have reported it yet."""


class Timeline:
    """Folds events into phases; times are epoch seconds. The summary must receive each event first."""

    def __init__(self) -> None:
        self.phases: dict[str, list[tuple[float, str]]] = defaultdict(list)
        """Name of a replica or spare -> start time and name of each phase, in order."""
        self.exchanges: deque[tuple[float, float, events.OuterStep]] = deque(maxlen=MAX_TIMELINE_ENTRIES)
        """Recent outer steps with their start times, and the seconds of waiting for peers before them."""
        self.quorums: dict[int, QuorumMembers] = {}
        """Recent quorums by id."""

    def __call__(self, event: events.Event, summary: RunSummary) -> None:
        match event:
            case events.OuterStep():
                event = _mean_of(event)
                begin = event.time - event.seconds
                changes = self.phases[f"replica {event.replica}"]
                training = begin - changes[-1][0] if changes and changes[-1][1] == "training" else 0.0
                self.exchanges.append((begin, round(max(0.0, min(event.waiting_seconds, training)), 3), event))
            case events.SpareLeft():
                self._note(f"spare {event.spare}", event.time, State.LEFT)
            case events.Quorum():
                members = self.quorums.setdefault(event.quorum_id, QuorumMembers(event.time))
                members.replicas.add(event.replica)
                members.size = max(members.size, event.participants)
                if len(self.quorums) > MAX_TIMELINE_ENTRIES:
                    del self.quorums[next(iter(self.quorums))]
            case events.Step() | events.Metrics() | events.ReplicaState():
                if event.replica in summary.replicas:  # fast path for the most frequent events
                    self._note(f"replica {event.replica}", event.time, summary.replicas[event.replica].state)
                return
        for number, replica in summary.replicas.items():
            self._note(f"replica {number}", event.time, replica.state)
        for number, state in summary.spares.items():
            self._note(f"spare {number}", event.time, state)

    def _note(self, name: str, time: float, state: State) -> None:
        phase = PHASES[state]
        changes = self.phases[name]
        if changes and changes[-1][1] == phase:
            return
        changes.append((time, phase))
        if len(changes) > MAX_TIMELINE_ENTRIES:
            self.phases[name] = _coarser(changes)


def _mean_of(step: events.OuterStep) -> events.OuterStep:
    """Return an outer step with the mean times and bytes of all that its line stands for."""
    if not step.merged:
        return step
    count = 1 + step.merged
    seconds, waiting = round(step.seconds / count, 4), step.waiting_seconds / count
    return replace(step, seconds=seconds, waiting_seconds=waiting, bytes=step.bytes // count, merged=0)


def _coarser(changes: list[tuple[float, str]]) -> list[tuple[float, str]]:
    """Halve the number of phases, keeping the higher priority of each pair."""
    merged: list[tuple[float, str]] = []
    for at in range(0, len(changes), 2):
        phase = min((phase for _, phase in changes[at : at + 2]), key=PHASE_PRIORITY.index)
        if not merged or merged[-1][1] != phase:
            merged.append((changes[at][0], phase))
    return merged
