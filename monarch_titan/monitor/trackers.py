"""The whole job as one run of TensorBoard and W&B, through its failures and restarts.

W&B has a process of its own, this module run as a program: it takes seconds to import, waits for the network, asks for
passwords and waits once more at the exit, none of which a controller has time for.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan import titan
from monarch_titan.control import events
from monarch_titan.monitor.committed_tokens import CommittedTokens
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.step_means import StepMeans
from monarch_titan.monitor.summary import SHARING, RunSummary, State

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

EVERY = 1.0
"""Seconds between two points of a figure, at least; the last one is always written."""

LOSS, VALIDATION = "loss/train", "loss/validation"
FROM_ALL = (LOSS, VALIDATION)
"""What every replica reports. Numbers of a trainer of one's own may come from some of them only."""

TRAINED = "tokens/trained"
"""Committed ones and those of windows that go on: a smooth axis, where those committed stand still for a window."""

WANDB = {"WANDB_CONSOLE": "off", "WANDB_INIT_TIMEOUT": "30", "WANDB_FINISH_TIMEOUT": "30"}
"""Unless the user says otherwise. The seconds are those that W&B may take to begin a run, and to send the rest of it at
the end; then it is left on the disk."""

ENDS_SECONDS = 4.0
"""How long a run that ends waits for that: less than it waits for an observer."""


class Tracker:
    """Writes the figures of a run where ``config.metrics`` says. Not for a second run."""

    def __init__(self, config: MonarchTrainer.Config, folder: Path) -> None:
        self._config, self._folder = config, folder
        self._summary, self._committed = RunSummary(), CommittedTokens()
        self._past = _Past()
        self._resumed = 0
        self._windows: dict[int, int] = {}
        self._figures: dict[str, _Figure] = {}
        self._writers: list[_TensorBoard | _WandB] | None = None
        self._now = 0.0
        self._goodput: float | None = None
        self._since = 0.0, 0
        self._told: dict[str, float] = {}

    def __call__(self, event: events.Event) -> None:
        """Add one event; what follows from it is written at the latest with the last one."""
        before = self._committed.total
        self._summary(event)
        self._committed(event)
        self._now = max(self._now, event.time)  # hosts' clocks differ
        match event:
            case events.RunStarted():
                self._past.began = event.time
            case events.Resumed():
                self._resumed = event.step
            case events.Step():
                if self._committed.total == before and not self._heals(event.replica):
                    self._windows[event.replica] = self._windows.get(event.replica, 0) + event.tokens
                self._add(LOSS, event, event.loss)
            case events.OuterStep(committed=True):
                self._windows.pop(event.replica, None)
            case events.Validation():
                self._add(VALIDATION, event, event.loss)
            case events.Metrics():
                for name, value in event.values.items():
                    self._add(name, event, value)
            case events.ReplicaFailed() | events.ReplicaLeft():
                self._windows.pop(event.replica, None)
            case events.RunFinished():
                self._end(event)

    def _heals(self, replica: int) -> bool:
        """Whether it trains what its peers' state is about to replace."""
        known = self._summary.replicas
        return replica in known and known[replica].state is State.HEALING

    def _add(self, name: str, event: events.Step | events.Validation | events.Metrics, value: float) -> None:
        if self._writers is None:
            self._writers = self._open()
        if self._heals(event.replica):
            return
        figure = self._figures.setdefault(name, _Figure(means=StepMeans(from_all=name in FROM_ALL)))
        figure.means.add(event.replica, event.step, value)
        figure.time = self._now
        self._show(name, figure)

    def _show(self, name: str, figure: _Figure, last: bool = False) -> None:
        """Write the newest mean, unless that was written or it is too soon."""
        found = figure.means.newest(self._summary.training)
        if found is not None and found[0] > figure.step and (last or self._now - figure.written >= EVERY):
            figure.step, figure.written = found[0], self._now
            self._write({name: found[1]} | (self._job() if name == LOSS else {}), found[0], figure.time)

    def _job(self) -> dict[str, float]:
        """What no replica knows alone."""
        sharing = (each for each in self._summary.replicas.values() if each.state in SHARING)
        since, before = self._since
        committed = self._past.tokens + self._committed.total
        # Tokens are committed a window at a time: their rate is known when there are more, not in between.
        if committed > before and self._now - since >= EVERY:
            self._goodput, self._since = (committed - before) / (self._now - since), (self._now, committed)
        self._told = {
            "tokens/committed": committed,
            "tokens/trained_per_second": sum(each.tokens_per_second or 0.0 for each in sharing),
            "replicas/failures": self._past.failures + len(self._summary.failures),
            "replicas/recoveries": self._past.recoveries + _recoveries(self._summary),
        }
        if self._goodput is not None:
            self._told["tokens/committed_per_second"] = self._goodput
        if self._summary.participants is not None:
            self._told["replicas/in_quorum"] = self._summary.participants
        return self._told

    def _write(self, values: dict[str, float], step: int, time: float) -> None:
        values = values | {TRAINED: self._past.tokens + self._committed.total + sum(self._windows.values())}
        for writer in list(self._writers or ()):
            try:
                writer.write(values, step, time)
            except OSError:  # W&B's process has ended, and has said why in controller.log
                self._writers = [other for other in self._writers or () if other is not writer]
                if not self._writers:
                    raise

    def _open(self) -> list[_TensorBoard | _WandB]:
        """Begin where the run stands: one that fails before its first step leaves nothing behind."""
        facts, writers = titan.facts(self._config), []
        self._past = _past(self._folder / "events.jsonl", self._past.began, self._resumed)
        self._since = self._summary.started.time if self._summary.started else self._now, self._past.tokens
        if facts.tensorboard:
            writers.append(_TensorBoard(self._folder / facts.tensorboard_folder, self._resumed + 1))
        if facts.wandb:
            writers.append(_WandB(self._config, self._folder, self._past.began))
        return writers

    def _end(self, event: events.RunFinished) -> None:
        for name, figure in self._figures.items():
            self._show(name, figure, last=True)
        told = self._told
        if self._job() != told:
            self._write(self._told, self._summary.step, self._now)
        for writer in self._writers or ():
            writer.close(event.status)


@dataclass(slots=True)
class _Figure:
    """A number that replicas report; the job's is their mean at one step."""

    means: StepMeans
    step: int = 0
    """That was written last."""
    time: float = 0.0
    """When a replica reported last."""
    written: float = -math.inf


# Runs before this one ------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Past:
    """What the training has behind it that a run goes on with."""

    began: float = 0.0
    """Epoch seconds at which its first run started."""
    tokens: int = 0
    """Committed at the step that the run goes on from."""
    failures: int = 0
    recoveries: int = 0


@dataclass(slots=True)
class _Run:
    """One run of a folder, as far as later ones need to know."""

    resumed: int = 0
    """The step that it went on from."""
    tokens: Counter[int] = field(default_factory=Counter)
    """Step -> tokens that were committed there."""
    summary: RunSummary = field(default_factory=RunSummary)


def _past(path: Path, began: float, step: int) -> _Past:
    """Follow the run that began then at ``step`` back to where its training began, from checkpoint to checkpoint."""
    past = _Past(began=round(began, 3))
    for run in reversed(_runs(path, past.began) if step else []):
        past.tokens += sum(tokens for at, tokens in run.tokens.items() if at <= step)
        past.failures += len(run.summary.failures)
        past.recoveries += _recoveries(run.summary)
        past.began = run.summary.started.time if run.summary.started else past.began
        step = min(step, run.resumed)
        if not step:
            break
    return past


def _runs(path: Path, until: float) -> list[_Run]:
    """All runs in a file of events that began before a time."""
    runs: list[_Run] = []
    committed = CommittedTokens()
    with contextlib.closing(EventFile(path)) as file:
        for event in file.new():
            if isinstance(event, events.RunStarted):
                if event.time >= until:
                    break
                runs.append(_Run())
            if not runs:
                continue
            run, before = runs[-1], committed.total
            run.summary(event)
            committed(event)
            if isinstance(event, events.Resumed):
                run.resumed = event.step
            elif isinstance(event, events.Step | events.OuterStep):
                run.tokens[event.step] += committed.total - before
    return runs


def _recoveries(summary: RunSummary) -> int:
    return sum(failure.back is not None for failure in summary.failures)


# Trackers ------------------------------------------------------------------------------------------------------------


class _TensorBoard:
    """One curve in one folder, over steps. What earlier runs have written of steps from ``begins`` on is replaced."""

    def __init__(self, folder: Path, begins: int) -> None:
        self._folder = folder
        self._begins: int | None = begins
        self._file: Any = None

    def write(self, values: dict[str, float], step: int, time: float) -> None:
        from torch.utils.tensorboard import SummaryWriter

        try:
            if self._file is None:
                self._file = SummaryWriter(str(self._folder), purge_step=self._begins)
                self._begins = None
            for name, value in values.items():
                self._file.add_scalar(name, value, step, time)
            self._file.flush()
        except OSError:  # the disk is full, and this file takes nothing more: another one goes on when there is room
            self._file = None

    def close(self, status: str) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()


class _WandB:
    """This end of W&B's process: a line for each call of its run's methods."""

    def __init__(self, config: MonarchTrainer.Config, folder: Path, began: float) -> None:
        with (folder / "controller.log").open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "monarch_titan.monitor.trackers"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=WANDB | os.environ,
                start_new_session=True,  # Ctrl-C is for the controller, and the last figures come after it
            )
        self._send(_wandb_run(folder, began, config.monarch.tracker.replicas) | {"config": config.to_dict()})

    def _send(self, what: Any) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(what, default=str).encode() + b"\n")
        self._process.stdin.flush()

    def write(self, values: dict[str, float], step: int, time: float) -> None:
        self._send(["log", {"data": values | {"step": step, "_timestamp": time}}])

    def close(self, status: str) -> None:
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            self._send(["finish", {"exit_code": int(status == "failed")}])
            self._process.communicate(timeout=ENDS_SECONDS)


def _wandb_run(folder: Path, began: float, grouped: bool) -> dict[str, Any]:
    """What W&B is to call the run: the user's variables, by TorchTitan's names or, where these are None, by its own."""
    given = os.environ.get
    name = given("WANDB_RUN_NAME") or given("WANDB_NAME") or folder.name
    tags = given("WANDB_RUN_TAGS")
    training = f"{folder}{folder.stat().st_ino}{began}"
    return {
        "id": given("WANDB_RUN_ID") or hashlib.sha256(training.encode()).hexdigest()[:12],
        "resume": "allow",
        "name": name,
        "project": given("WANDB_PROJECT") or "torchtitan",
        "entity": given("WANDB_TEAM"),
        "notes": given("WANDB_RUN_NOTES"),
        "tags": tags.split(",") if tags else None,
        "group": given("WANDB_RUN_GROUP") or (name if grouped else None),
        "job_type": given("WANDB_RUN_JOB_TYPE"),
        "dir": given("WANDB_DIR") or str(folder),
    }


def _serve_wandb() -> None:
    """W&B's process. Without a network, or where nobody is logged in, the run is written to be sent later."""
    lines = map(json.loads, sys.stdin)
    named = next(lines)
    import wandb

    try:
        run = wandb.init(**named)
    except wandb.Error as error:
        print(f"W&B: {error} This sends the run later: wandb sync {named['dir']}/wandb", flush=True)
        wandb.teardown()  # else the run's id is still in use
        run = wandb.init(**named, mode="offline")
    run.define_metric(TRAINED)
    run.define_metric("*", step_metric=TRAINED)
    for method, arguments in lines:
        getattr(run, method)(**arguments)
    run.finish(exit_code=1)  # does nothing unless the controller was killed


if __name__ == "__main__":
    _serve_wandb()
