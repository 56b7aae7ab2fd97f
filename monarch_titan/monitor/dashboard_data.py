"""The dashboard's data, folded from a run's events: curves and a timeline whose size is bounded for any run length.

A window that is left out is drawn again from the other replicas, and one that is undone loses its points. TensorBoard's
curves are corrected too, but W&B and Prometheus keep the points that they have.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

from monarch_titan.control import events
from monarch_titan.monitor.curves import CURVE_POINTS, MetricCurve, width_for
from monarch_titan.monitor.event_messages import outlier_line, paragraph
from monarch_titan.monitor.formats import duration, first_line, loss_text, spaced
from monarch_titan.monitor.outliers import DISCARDING
from monarch_titan.monitor.replica_summary import ReplicaStatus
from monarch_titan.monitor.step_means import StepMeans
from monarch_titan.monitor.step_statistics import READINGS
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.timeline import ReplicaTimeline
from monarch_titan.monitor.trained_lines import token_lines

MAX_SHOWN = 300
"""Number of recent failures, outliers and notes on the page."""

MEAN = "mean of replicas"

CHART_POINTS = 6000
MIN_POINTS = 100
"""The lines of a chart share the first number of points, but each may have the second."""


class PageData:
    """Folds events into the page's data. A resumed run keeps the earlier curves up to its checkpoint."""

    def __init__(self) -> None:
        self.summary = RunSummary()
        self._loss: dict[int, MetricCurve] = defaultdict(MetricCurve)
        self._run_loss = MetricCurve()
        self._validation = MetricCurve()
        self._throughput = MetricCurve()
        self._custom: dict[str, MetricCurve] = defaultdict(MetricCurve)
        """Custom metrics, averaged over replicas."""
        self._readings = {reading: MetricCurve() for reading in READINGS}
        self._update_norms: dict[int, MetricCurve] = defaultdict(MetricCurve)
        self._valid_until: int | None = None
        """Step after which all curves are truncated when the next point arrives."""
        self._timeline = ReplicaTimeline()
        self._reset()

    def _reset(self) -> None:
        self._custom_means: dict[str, StepMeans] = defaultdict(
            lambda: StepMeans(from_all=False, window=self.summary.sync_steps)
        )
        self._mean: tuple[int, float] | None = None
        """The run's loss after the last event."""
        self._validated: tuple[int, float] | None = None
        self._bytes = 0
        self._devices: dict[str, str] = {}

    def _curves(self) -> list[MetricCurve]:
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
                if self.summary.replicas[event.replica].state is not ReplicaStatus.HEALING:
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
        if isinstance(event, events.CheckpointSaved):  # frequent, and no mean waits for it
            return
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
            if speeds := self.summary.logged_speeds(event.time):
                self._throughput.add(step, sum(speeds.values()))
            for reading, value in self.summary.readings.items():
                self._readings[reading].add(step, value)

    def page(self, run_dir: Path, now: float | None = None) -> dict[str, Any]:
        """Return the page's data in JSON types. Times are seconds since the run's first start."""
        summary = self.summary
        if not summary.is_running:
            now = summary.last_time
        elif now is None:
            now = time.time()
        starts = summary.parts
        began = starts[0].started.time if starts[0].started else 0.0
        hours = summary.all_hours(now)
        failures = summary.all_failures
        left = summary.remaining_seconds(now)
        return {
            "name": run_dir.absolute().name,
            "began": began,
            "now": max(0.0, now - began),
            "starts": [each.started.time - began for each in starts if each.started],
            "status": summary.status if summary.started else "no run",
            "reason": summary.reason if summary.started else "",
            "elapsed": summary.seconds_at(now) if summary.is_running else summary.elapsed,
            "remaining": None if left is None else f"{summary.remaining_qualifier} {duration(left)} left",
            "step": summary.step,
            "steps": summary.steps,
            "repeated_steps": summary.repeated_steps,
            "loss": _loss_text(summary.loss),
            "loss_step": None if summary.mean_loss is None else summary.mean_loss[0],
            "validation": summary.validation,
            "tokens": summary.tokens if summary.trained.has_tokens else None,
            "token_lines": token_lines(summary),
            "speed": summary.speed(now),
            "overall_speed": summary.tokens_per_second,
            "outer_steps": summary.outer_steps,
            "resumed": summary.resumed,
            "participants": summary.participants,
            "wanted": summary.planned_replicas,
            "bytes": self._bytes,
            "replicas": self._replicas(now),
            "hosts": self._hosts(),
            "hosts_title": summary.hosts.headline or "Hosts",
            "hours": {"title": hours.title, "rows": hours.rows()},
            "outage": None if summary.outage is None else first_line(summary.outage.reason),
            "timeline": self._timeline.since(began),
            "checkpoints": self._checkpoints(began),
            "failures": self._failures(began),
            "failure_count": len(failures),
            "first_step": starts[0].resumed,
            "recovered": sum(failure.back is not None for failure, _ in failures),
            "outliers": self._outliers(began),
            "outliers_alone": sum((start.outliers.alone for start in starts), Counter()),
            "spikes": sum(start.outliers.spikes for start in starts),
            "notes": self._notes(began),
            "charts": self._charts(),
        }

    def _replicas(self, now: float) -> list[dict[str, Any]]:
        speeds = self.summary.speeds(now)
        return [
            {
                "replica": number,
                "state": self.summary.state_text(replica),
                "step": replica.step,
                "loss": _loss_text(replica.loss),
                "speed": speeds.get(number),
                "outer_steps": replica.outer_steps,
                "failures": len(replica.failures),
                "steps_cut": replica.steps_cut,
                "waiting_seconds": replica.waiting_seconds,
                "hosts": list(dict.fromkeys(replica.hosts)),
            }
            for number, replica in sorted(self.summary.replicas.items())
        ]

    def _notes(self, began: float) -> list[list[Any]]:
        """Return the newest notes. Each has a number, by which the page finds it again."""
        starts = self.summary.parts
        notes = [note for start in starts for note in start.notes[-MAX_SHOWN:]][-MAX_SHOWN:]
        first = sum(len(start.notes) for start in starts) - len(notes)
        return [[number, note.time - began, note.kind, note.text] for number, note in enumerate(notes, first)]

    def _checkpoints(self, began: float) -> list[list[Any]]:
        """Return the time, step, cost and place in the curves of each. One that is loaded again was saved before."""
        kept: dict[int, list[Any]] = {}
        for start in self.summary.parts:
            kept = {step: each for step, each in kept.items() if step <= start.resumed}
            for each in start.checkpoints.complete:
                if each.cost or each.step not in kept:
                    kept[each.step] = [
                        round(each.time - began, 3),
                        each.step,
                        each.cost,
                        each.step + each.repeated_steps,
                    ]
        return list(kept.values())

    def _outliers(self, began: float) -> list[dict[str, Any]]:
        findings = [(each, start) for start in self.summary.parts for each in start.outliers.findings.values()]
        return [
            {
                "time": each.event.time - began,
                "replica": None if each.event.in_all else each.event.replica,
                "step": each.event.step,
                "window": [each.first_step + each.repeated_steps, each.event.step + each.repeated_steps],
                "discarded": each.event.action in DISCARDING,
                "text": outlier_line(each.event, start),
            }
            for each, start in findings[-MAX_SHOWN:]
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

    def _failures(self, began: float) -> list[dict[str, Any]]:
        failures = self.summary.all_failures
        return [
            {
                "number": len(failures) - index,
                "time": max(0.0, failure.event.time - began),
                "replica": failure.event.replica,
                "cause": failure.cause,
                "text": paragraph(failure, start, earlier=start is not self.summary),
                "back": None if failure.back is None else failure.recovery_phrase(failure.back),
                "log": failure.event.log,
                "last_lines": failure.event.last_lines,
            }
            for index, (failure, start) in enumerate(reversed(failures[-MAX_SHOWN:]))
        ]

    def _charts(self) -> dict[str, Any]:
        until = math.inf if self._valid_until is None else self._valid_until
        losses = _of_replicas(self._loss) if len(self._loss) > 1 else {}
        more = {
            reading.title: {MEAN if reading.combine is fmean else "highest": each}
            for reading, each in self._readings.items()
        }
        more["Update norms in outer steps"] = _of_replicas(self._update_norms)
        more |= {name: {MEAN: curve} for name, curve in sorted(self._custom.items())}
        return {
            "loss": _chart({MEAN: self._run_loss, "validation": self._validation, **losses}, until),
            "speed": _chart({"all replicas": self._throughput}, until),
            "more": {title: chart for title, each in more.items() if (chart := _chart(each, until))["lines"]},
        }


def _of_replicas(curves: Mapping[int, MetricCurve]) -> dict[str, MetricCurve]:
    return {f"replica {number}": curve for number, curve in sorted(curves.items())}


def _loss_text(loss: float | None) -> str | None:
    return None if loss is None else loss_text(loss)


def _chart(curves: Mapping[str, MetricCurve], until: float) -> dict[str, Any]:
    """Return the lines of one chart, whose ranges end at the same steps."""
    drawn = {name: curve for name, curve in curves.items() if curve.steps}
    steps = max((len(curve.steps) for curve in drawn.values()), default=0)
    points = max(MIN_POINTS, min(CURVE_POINTS, CHART_POINTS // max(1, len(drawn))))
    width = max([width_for(steps, points), *(curve.width for curve in drawn.values())])
    return {"width": width, "lines": {name: curve.points(width, until) for name, curve in drawn.items()}}
