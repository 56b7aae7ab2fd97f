"""Logs the whole job as one TensorBoard or W&B run, across failures and restarts.

W&B runs in a subprocess that executes this module. It takes seconds to import, waits for the network, prompts for
passwords and blocks at exit, and none of that may stall the controller.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control import events
from monarch_titan.monitor import repeats
from monarch_titan.monitor.formats import first_line
from monarch_titan.monitor.outliers import DISCARDING
from monarch_titan.monitor.replica_summary import SHARING, State
from monarch_titan.monitor.step_means import Mean, StepMeans
from monarch_titan.monitor.summary import RunSummary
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

WANDB = {"WANDB_CONSOLE": "off", "WANDB_INIT_TIMEOUT": "30", "WANDB_FINISH_TIMEOUT": "30"}
"""Default environment for W&B. The timeouts, in seconds, limit starting a run and the final upload; after a timeout the
run stays on disk."""

FINISH_SECONDS = 4.0
"""Wait for W&B's final upload. Must be shorter than the event log's wait for an observer."""


class Tracker:
    """Writes the metrics of a single run to the trackers that the configuration enables."""

    def __init__(self, config: MonarchTrainer.Config, folder: Path) -> None:
        self._config = config
        self._folder = folder
        self._summary = RunSummary()
        self._windows: dict[int, int] = {}
        self._metrics: dict[str, _Metric] = {}
        self._writers: list[_TensorBoard | _WandB] | None = None
        self._now = 0.0
        self._goodput: float | None = None
        self._since = 0.0, 0
        self._job_values: dict[str, float] = {}
        self._update_norms: dict[str, float] = {}
        """Update norms that are written with the next loss. During an outer step, the axis ``TRAINED`` is unsteady."""

    def __call__(self, event: events.Event) -> None:
        """Handle one event. Pending values are written with the run's last event at the latest."""
        before = self._summary.committed_tokens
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
                if self._summary.committed_tokens == before and not self._heals(event.replica):
                    self._windows[event.replica] = self._windows.get(event.replica, 0) + event.tokens
                self._add(LOSS, event, event.loss, event.loss_tokens)
            case events.OuterStep(committed=True):
                self._windows.pop(event.replica, None)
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
                self._windows.pop(event.replica, None)
                self._write_means()
            case events.RunFinished():
                self._end(event)

    def _alert(self, event: events.ReplicaFailed) -> None:
        if self._writers is None:  # a resumed run may fail in its first step
            self._writers = self._open()
        text = f"{repeats.warning(event, len(self._summary.replicas))}. The error: {first_line(event.cause)}"
        for writer in self._writers:
            with contextlib.suppress(OSError):  # the next metric deals with a writer that has failed
                writer.alert(f"{event.place} keeps failing", text, self._summary.step + self._summary.repeated_steps)

    def _discard(self, event: events.OutlierFound) -> None:
        """Take an outlier's window out of the means. W&B cannot change the points that were already logged."""
        first = self._summary.outliers.first_step(event)
        repeated = self._summary.repeated_steps
        self._windows.pop(event.replica, None)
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
        return replica in replicas and replicas[replica].state is State.HEALING

    def _add(
        self, name: str, event: events.Step | events.Validation | events.Metrics, value: float, tokens: int = 0
    ) -> None:
        if self._writers is None:
            self._writers = self._open()
        if self._heals(event.replica):
            return
        metric = self._metric(name)
        metric.means.add(event.replica, event.step, value, tokens, event if isinstance(event, events.Step) else None)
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
        sharing = (each for each in self._summary.replicas.values() if each.state in SHARING)
        since, before = self._since
        committed = self._summary.all_committed_tokens
        failures = self._summary.all_failures
        # Tokens are committed one window at a time, so update their rate only when the count grows.
        if committed > before and self._now - since >= MIN_INTERVAL_SECONDS:
            self._goodput = (committed - before) / (self._now - since)
            self._since = (self._now, committed)
        self._job_values = {
            "tokens/committed": committed,
            "tokens/trained_per_second": sum(each.tokens_per_second or 0.0 for each in sharing),
            "replicas/failures": len(failures),
            "replicas/recoveries": sum(failure.back is not None for failure, _ in failures),
        }
        if self._goodput is not None:
            self._job_values["tokens/committed_per_second"] = self._goodput
        if self._summary.participants is not None:
            self._job_values["replicas/in_quorum"] = self._summary.participants
        if outliers := self._summary.outliers.windows.total():
            self._job_values["replicas/outliers"] = outliers
        norms = self._update_norms
        self._update_norms = {}
        return self._job_values | norms

    def _write(self, values: dict[str, float], step: int, time: float) -> None:
        values = values | {TRAINED: self._summary.all_committed_tokens + sum(self._windows.values())}
        for writer in list(self._writers or ()):
            try:
                writer.write(values, step, time)
            except OSError:  # W&B's process has exited; the reason is in controller.log
                self._writers = [other for other in self._writers or () if other is not writer]
                if not self._writers:
                    raise

    def _open(self) -> list[_TensorBoard | _WandB]:
        """Open the writers at the first value, so that a run that fails before its first step leaves no files."""
        summary = self._summary
        options = installed.titan_options(self._config)
        writers: list[_TensorBoard | _WandB] = []
        summary.read_earlier_parts(RunFolder(self._folder).events)
        committed_before = summary.all_committed_tokens - summary.committed_tokens
        self._since = summary.started.time if summary.started else self._now, committed_before
        if options.tensorboard:
            first_step = summary.resumed + summary.repeated_before + 1
            writers.append(_TensorBoard(self._folder / options.tensorboard_folder, first_step))
        if options.wandb:
            first = summary.parts[0].started
            began = round(first.time, 3) if first else 0.0  # as in the file, where later starts read it
            writers.append(_WandB(self._config, self._folder, began))
        return writers

    def _end(self, event: events.RunFinished) -> None:
        self._write_means(last=True)
        previous = self._job_values
        if (values := self._job_metrics()) != previous:
            self._write(values, self._summary.step + self._summary.repeated_steps, self._now)
        for writer in self._writers or ():
            writer.close(event.status)


def _values(name: str, mean: Mean) -> dict[str, float]:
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
        except OSError:  # a full disk breaks this writer for good; the next write opens a new file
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


class _WandB:
    """Client of the W&B subprocess. Sends one JSON line per method call on the run."""

    def __init__(self, config: MonarchTrainer.Config, folder: Path, began: float) -> None:
        with (folder / "controller.log").open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "monarch_titan.monitor.trackers"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=WANDB | os.environ,
                start_new_session=True,  # Ctrl-C must reach only the controller, which then sends the last metrics
            )
        self._send(_wandb_run(folder, began, config.monarch.tracker.replicas) | {"config": config.to_dict()})

    def _send(self, message: Any) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(message, default=str).encode() + b"\n")
        self._process.stdin.flush()

    def write(self, values: dict[str, float], step: int, time: float) -> None:
        self._send(["log", {"data": values | {"step": step, "_timestamp": time}}])

    def alert(self, title: str, text: str, step: int) -> None:
        self._send(["alert", {"title": title, "text": text, "level": "ERROR"}])

    def close(self, status: str) -> None:
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            self._send(["finish", {"exit_code": int(status == "failed")}])
            self._process.communicate(timeout=FINISH_SECONDS)


def _wandb_run(folder: Path, began: float, grouped: bool) -> dict[str, Any]:
    """Return the arguments of ``wandb.init`` from TorchTitan's environment variables. For None, W&B reads its own."""
    getenv = os.environ.get
    name = getenv("WANDB_RUN_NAME") or getenv("WANDB_NAME") or folder.name
    tags = getenv("WANDB_RUN_TAGS")
    training = f"{folder}{folder.stat().st_ino}{began}"
    return {
        "id": getenv("WANDB_RUN_ID") or hashlib.sha256(training.encode()).hexdigest()[:12],
        "resume": "allow",
        "name": name,
        "project": getenv("WANDB_PROJECT") or "torchtitan",
        "entity": getenv("WANDB_TEAM"),
        "notes": getenv("WANDB_RUN_NOTES"),
        "tags": tags.split(",") if tags else None,
        "group": getenv("WANDB_RUN_GROUP") or (name if grouped else None),
        "job_type": getenv("WANDB_RUN_JOB_TYPE"),
        "dir": getenv("WANDB_DIR") or str(folder),
    }


def _serve_wandb() -> None:
    """Run the W&B subprocess. Without a network or a login, log offline for a later sync."""
    lines = map(json.loads, sys.stdin)
    init_arguments = next(lines)
    import wandb

    try:
        run = wandb.init(**init_arguments)
    except wandb.Error as error:
        print(f"W&B: {error} To upload the run later: wandb sync {init_arguments['dir']}/wandb", flush=True)
        wandb.teardown()  # else the run's id is still in use
        run = wandb.init(**init_arguments, mode="offline")
    run.define_metric(TRAINED)
    run.define_metric("*", step_metric=TRAINED)
    for method, arguments in lines:
        getattr(run, method)(**arguments)
    run.finish(exit_code=1)  # does nothing unless the controller was killed


if __name__ == "__main__":
    _serve_wandb()
