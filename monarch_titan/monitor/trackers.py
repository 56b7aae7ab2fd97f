"""Logs the whole job as one TensorBoard or W&B run, across failures and restarts."""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control import events
from monarch_titan.control.folder.event_log import ObserverWarning
from monarch_titan.errors import reason_of
from monarch_titan.monitor import repeated_failures
from monarch_titan.monitor.formats import first_line
from monarch_titan.monitor.outliers import DISCARDING
from monarch_titan.monitor.replica_summary import ReplicaStatus
from monarch_titan.monitor.step_means import StepMean, StepMeans
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.wandb_process import WandB
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

MIN_INTERVAL_SECONDS = 1.0
"""Minimum interval between two points of a metric. The last point is always written."""

MAX_WRITES = 5000
"""Recent writes to TensorBoard that are kept, to repeat them without an outlier."""

LOSS = "loss/train"
VALIDATION = "loss/validation"
FROM_ALL = (LOSS, VALIDATION)
"""Metrics that every replica reports. Custom metrics may come from only some replicas."""

TRAINED = "tokens/trained"
"""Committed tokens plus the tokens of open windows: a smooth axis, whereas committed tokens jump once per window."""

REPEATED = "steps/repeated"
"""How far the trackers' axis is ahead of the step's number. It counts repeated steps again, and never turns."""


class TrackerWriter:
    """Writes the metrics of a single run to the trackers that the configuration enables."""

    def __init__(self, config: MonarchTrainer.Config, folder: Path) -> None:
        self._config = config
        self._folder = folder
        self._summary = RunSummary()
        self._metrics: dict[str, _Metric] = {}
        self._writers: list[_TensorBoard | WandB] | None = None
        self._now = 0.0
        self._job_values: dict[str, float] = {}
        self._update_norms: dict[str, float] = {}
        """Update norms that are written with the next loss. During an outer step, the axis ``TRAINED`` is unsteady."""

    def __call__(self, event: events.Event) -> None:
        """Handle one event. Pending values are written with the run's last event at the latest.

        Raises ObserverWarning if a tracker has failed.
        """
        self._handle(event)
        if problems := [problem for writer in self._writers or () for problem in writer.new_problems()]:
            raise ObserverWarning("; ".join(problems))

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, events.ReplicaFailed) and self._summary.is_first_repeat(event):
            self._alert(event)
        self._summary(event)
        self._now = max(self._now, event.time)  # hosts' clocks differ
        match event:
            case events.OutlierFound() if event.action in DISCARDING:
                self._discard(event)
            case events.Step() | events.Metrics() if self._summary.outliers.is_discarded(event):
                pass
            case events.Step():
                self._add(LOSS, event, event.loss, event.loss_tokens)
            case events.OuterStep(committed=True):
                if event.update_norm is not None:
                    self._update_norms[f"update_norm/replica_{event.replica}"] = event.update_norm
                if event.steps_cut or event.made_up:
                    self._write_means()
            case events.Validation():
                self._add(VALIDATION, event, event.loss, event.loss_tokens)
            case events.ValidationSkipped() if not event.leaves_gap:
                metric = self._metric(VALIDATION)
                metric.means.excuse(event.replica, event.step)
                self._write_mean(VALIDATION, metric)
            case events.Metrics():
                for name, value in event.values.items():
                    self._add(name, event, value)
            case events.ReplicaFailed() | events.ReplicaLeft():
                self._write_means()
            case events.RunFinished():
                self._end(event)

    def _alert(self, event: events.ReplicaFailed) -> None:
        if self._writers is None:  # a resumed run may fail in its first step
            self._writers = self._open()
        text = f"{repeated_failures.warning(event, len(self._summary.replicas))}. The error: {first_line(event.cause)}"
        for writer in self._writers:
            writer.alert(f"{event.place} keeps failing", text, self._summary.step + self._summary.repeated_steps)

    def _discard(self, event: events.OutlierFound) -> None:
        """Take an outlier's window out of the means. W&B cannot change the points that were already logged."""
        first = self._summary.outliers.first_step(event)
        repeated = self._summary.repeated_steps
        corrected: dict[int, dict[str, float]] = {}
        for name, metric in self._metrics.items():
            metric.means.discard(event, first)
            for mean in metric.means.since(first):
                corrected.setdefault(mean.step + repeated, {}).update(_values(name, mean))
            if event.in_all:  # the steps may be trained again
                metric.step = min(metric.step, first + repeated - 1)
        for writer in self._writers or ():
            if isinstance(writer, _TensorBoard):
                writer.correct(first + repeated, set(self._metrics), corrected)

    def _heals(self, replica: int) -> bool:
        """Whether the replica trains on a state that healing is about to replace."""
        replicas = self._summary.replicas
        return replica in replicas and replicas[replica].state is ReplicaStatus.HEALING

    def _add(
        self, name: str, event: events.Step | events.Validation | events.Metrics, value: float, tokens: int = 0
    ) -> None:
        if self._writers is None:
            self._writers = self._open()
        if self._heals(event.replica):
            return
        metric = self._metric(name)
        metric.means.add(event.replica, event.step, value, tokens, event if isinstance(event, events.Step) else None)
        for idle in self._summary.trained.idle_replicas if isinstance(event, events.Step) else ():
            metric.means.excuse(idle, event.step)
        metric.time = self._now
        metric.repeated_steps = self._summary.repeated_steps
        self._write_mean(name, metric)

    def _metric(self, name: str) -> _Metric:
        if name not in self._metrics:
            self._metrics[name] = _Metric(means=StepMeans(from_all=name in FROM_ALL, window=self._summary.sync_steps))
        return self._metrics[name]

    def _write_means(self, last: bool = False) -> None:
        """Write each metric's newest mean. It may have waited for a replica that will not report its step."""
        for name, metric in self._metrics.items():
            self._write_mean(name, metric, last)

    def _write_mean(self, name: str, metric: _Metric, last: bool = False) -> None:
        """Write the newest mean, unless it was already written or the previous write is too recent."""
        mean = metric.means.newest(self._summary.training)
        if mean is None or (taken := mean[0] + metric.repeated_steps) <= metric.step:
            return
        if last or self._now - metric.written >= MIN_INTERVAL_SECONDS:
            metric.step = taken
            metric.written = self._now
            values = _values(name, metric.means.since(mean[0])[0])
            if name == LOSS:
                values |= self._job_metrics() | ({REPEATED: metric.repeated_steps} if metric.repeated_steps else {})
            self._write(values, taken, metric.time)

    def _job_metrics(self) -> dict[str, float]:
        """Return the job-wide metrics."""
        summary = self._summary
        failures = summary.all_failures
        self._job_values = {
            "replicas/failures": len(failures),
            "replicas/recoveries": sum(failure.back is not None for failure, _ in failures),
        }
        if summary.trained.has_tokens:
            self._job_values["tokens/committed"] = summary.tokens
        if summary.trained.total:
            self._job_values["tokens/committed_per_second"] = summary.tokens_per_second
        if (speed := summary.speed(self._now)) is not None:
            self._job_values["tokens/trained_per_second"] = speed
        if self._summary.participants is not None:
            self._job_values["replicas/in_quorum"] = self._summary.participants
        if outliers := self._summary.outliers.windows.total():
            self._job_values["replicas/outliers"] = outliers
        norms = self._update_norms
        self._update_norms = {}
        return self._job_values | norms

    def _write(self, values: dict[str, float], step: int, time: float) -> None:
        summary = self._summary
        if summary.trained.has_tokens:
            values = values | {TRAINED: summary.tokens + summary.trained.uncommitted(summary.training)}
        for writer in self._writers or ():
            writer.write(values, step, time)

    def _open(self) -> list[_TensorBoard | WandB]:
        """Open the writers at the first value, so that a run that fails before its first step leaves no files."""
        summary = self._summary
        options = installed.titan_options(self._config)
        writers: list[_TensorBoard | WandB] = []
        summary.read_earlier_parts(RunFolder(self._folder).events)
        if options.tensorboard:
            first_step = summary.resumed + summary.repeated_before + 1
            writers.append(_TensorBoard(self._folder / options.tensorboard_folder, first_step))
        if options.wandb:
            first = summary.parts[0].started
            began = round(first.time, 3) if first else 0.0  # as in the file, where later starts read it
            axis = TRAINED if summary.trained.has_tokens else "step"
            writers.append(WandB(self._config, self._folder, began, axis, is_first_start=len(summary.parts) == 1))
        return writers

    def _end(self, event: events.RunFinished) -> None:
        if self._writers is None and self._summary.trained.total:  # none of its few steps was logged
            self._writers = self._open()
        self._write_means(last=True)
        previous = self._job_values
        if (values := self._job_metrics()) != previous:
            self._write(values, self._summary.step + self._summary.repeated_steps, self._now)
        for writer in self._writers or ():
            writer.close(event.status)


def _values(name: str, mean: StepMean) -> dict[str, float]:
    return {name: mean.value} | {reading.tracked: value for reading, value in mean.readings.items()}


@dataclass(slots=True)
class _Metric:
    """A metric that replicas report. The job's value is their mean at one step."""

    means: StepMeans
    step: int = 0
    """The last step written, on the trackers' axis."""
    repeated_steps: int = 0
    """``RunState.repeated_steps`` at the latest report."""
    time: float = 0.0
    """Time of the latest report from any replica."""
    written: float = -math.inf


class _TensorBoard:
    """Writes curves over steps to one folder, replacing earlier runs' points from ``first_step`` on."""

    def __init__(self, folder: Path, first_step: int) -> None:
        self._folder = folder
        self._first_step: int | None = first_step
        self._file: Any = None
        self._written: deque[tuple[dict[str, float], int, float]] = deque(maxlen=MAX_WRITES)
        self._error = ""
        self._told = ""

    def new_problems(self) -> list[str]:
        """Return a sentence when writes begin to fail."""
        is_new = self._error and self._error != self._told
        self._told = self._error
        return [f"TensorBoard gets no metrics while {self._folder} cannot be written: {self._error}"] if is_new else []

    def write(self, values: dict[str, float], step: int, time: float) -> None:
        self._written.append((values, step, time))
        self._add(lambda file: [file.add_scalar(name, value, step, time) for name, value in values.items()])

    def alert(self, title: str, text: str, step: int) -> None:
        self._add(lambda file: file.add_text("alerts", text, step))

    def _add(self, add: Callable[[Any], object]) -> None:
        from torch.utils.tensorboard import SummaryWriter

        try:
            if self._file is None:
                self._file = SummaryWriter(str(self._folder), purge_step=self._first_step)
                self._first_step = None
            add(self._file)
            self._file.flush()
            self._error = ""
        except OSError as error:  # a full disk breaks this writer for good; the next write opens a new file
            self._error = reason_of(error)
            self._file = None

    def correct(self, first_step: int, names: set[str], corrected: dict[int, dict[str, float]]) -> None:
        """Purge the points from ``first_step`` on, and write those again whose mean still exists.

        Args:
            names: the metrics that are means over replicas.
            corrected: step -> its remaining means and readings.
        """
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog  # type: ignore[attr-defined]

        purged = [each for each in self._written if each[1] >= first_step]
        if not purged or self._file is None:
            return
        self._written = deque((each for each in self._written if each[1] < first_step), maxlen=MAX_WRITES)
        with contextlib.suppress(OSError):
            self._file.file_writer.add_event(Event(session_log=SessionLog(status=SessionLog.START)), first_step)
        for values, step, time in purged:
            means = corrected.get(step, {})
            if all(name in means for name in values if name in names):
                self.write({name: means.get(name, value) for name, value in values.items()}, step, time)

    def close(self, status: str) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
