"""The state of a run, folded from its events.

The fold also produces the messages for users (:class:`Note`), so that the terminal, the report and all other views use
the same wording.
"""

from __future__ import annotations

import contextlib
import copy
import math
import re
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Literal

from monarch_titan.control import events
from monarch_titan.monitor.committed_tokens import CommittedTokens
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.saved_checkpoints import SavedCheckpoints
from monarch_titan.monitor.sources import return_text
from monarch_titan.monitor.step_means import StepMeans

SMOOTHING = 0.5
"""Weight of the newest step in a replica's moving average of tokens/s."""

FAULT_WINDOW = 60.0
"""A failure within this many seconds of an injected fault is attributed to that fault."""

COPIES_OFF = "copies in host memory are off"
"""Start of a note that is shown for the first replica only: the others have the same needs."""

MAX_ROW_NOTES = 10
"""Number of skipped rows that get their own note. Further rows are only counted."""

QUIET_WINDOWS = 20
"""A replica that ends a window early gets no note if it has done so within this many windows before."""

SLOW_CPU_TOKENS = 1024
"""Tokens per step and rank that take seconds on a CPU, even with the smallest models."""

Kind = Literal["bad", "warning", "good", "info"]


class State(Enum):
    """The state of a replica or spare. The value is the text shown to users."""

    STARTING = "starting"
    TRAINING = "training"
    HEALING = "healing"
    WAITING = "waiting for peers"
    BEHIND = "waits to heal"
    READY = "ready"
    FINISHED = "finished"
    RESPAWNING = "respawning"
    REALLOCATING = "reallocating"
    STOPPED = "stopped"
    LOST = "lost"
    LEFT = "left"


SHARING = {State.TRAINING, State.WAITING, State.FINISHED, State.STOPPED}
ALIVE = {State.STARTING, State.BEHIND, State.TRAINING, State.HEALING}
AFTER_FAILURE = {"respawn": State.RESPAWNING, "reallocate": State.REALLOCATING, "give up": State.LOST}


@dataclass(frozen=True, kw_only=True, slots=True)
class Note:
    """A message for the user, ``seconds`` after the start of the run."""

    seconds: float
    kind: Kind
    text: str


@dataclass(kw_only=True, slots=True)
class Failure:
    """One failure of a replica and its recovery."""

    event: events.ReplicaFailed
    since: float
    """Epoch seconds of the injected fault, or of the failure when there was none."""
    injected: bool
    peers: events.OuterStep | None = None
    """The first outer step that another replica committed afterwards."""
    started: float | None = None
    """Epoch seconds when its processes were up again."""
    back: float | None = None
    """Epoch seconds of the first outer step the replica committed afterwards."""

    @property
    def cause(self) -> str:
        return first_line(self.event.cause)

    @property
    def recovery_seconds(self) -> float | None:
        """Seconds from the fault until the replica has rejoined its peers; None while it has not come back."""
        return None if self.back is None else max(0.0, self.back - self.since)


@dataclass(kw_only=True, slots=True)
class ReplicaSummary:
    """The status of one replica."""

    replica: int
    state: State = State.STARTING
    attempts: int = 0
    step: int = 0
    loss: float | None = None
    loss_step: int = 0
    """The step at which ``loss`` was measured."""
    reports_from: int = 0
    """The first step trained since the replica last healed, or the end of the last window that it ended early."""
    tokens: int = 0
    """Tokens trained in all attempts, including tokens lost to failures."""
    outer_step: int = 0
    """Number of the last outer step it committed."""
    outer_steps: int = 0
    """Outer steps that it committed itself: less than ``outer_step`` when it missed some."""
    outer_failures: int = 0
    """Outer steps that it took part in and that did not commit."""
    failures: list[Failure] = field(default_factory=list)
    heals: bool = False
    """Whether its current or next attempt starts without a state."""
    healed: bool = False
    """Whether the state came from a peer since the last committed outer step."""
    source: events.SourceUsed | None = None
    """The source of its state, until the note about its return has named it."""
    faults: list[events.FaultInjected] = field(default_factory=list)
    """Injected faults not yet matched to a failure."""
    recent_tokens: float = 0.0
    recent_seconds: float = 0.0
    hosts: list[str] = field(default_factory=list)
    """Host of each rank."""
    windows_cut: int = 0
    """Windows that it has ended early because it was slow."""
    steps_cut: int = 0
    """Steps that it has left out in them."""
    last_cut: int | None = None
    """The outer step that ended the last of them."""

    @property
    def name_with_hosts(self) -> str:
        """Such as ``replica 1 on node7``."""
        hosts = ", ".join(dict.fromkeys(self.hosts))
        return f"replica {self.replica}" + (f" on {hosts}" if hosts else "")

    @property
    def tokens_per_second(self) -> float | None:
        """Throughput over the last few steps of this attempt; None before the first step."""
        return self.recent_tokens / self.recent_seconds if self.recent_seconds > 0 else None


class RunSummary:
    """The state of a run, updated by calling it with each event. ``run_started`` resets it.

    ``replicas`` maps a replica's number to its :class:`ReplicaSummary`; ``notes`` are in the order of arrival.

    A run that was stopped and continued has several ``parts``, one for each start. The attributes describe the newest
    part, except those whose names begin with ``all_``.
    """

    def __init__(self) -> None:
        self._previous: RunSummary | None = None
        """The run before this one in the same folder, whether this one continues it or not."""
        self._clear(None)

    def _clear(self, started: events.RunStarted | None) -> None:
        self.started = started
        self.finished: events.RunFinished | None = None
        self.replicas = {r: ReplicaSummary(replica=r) for r in range(started.num_replicas if started else 0)}
        self.spares = dict.fromkeys(range(started.spares if started else 0), State.STARTING)
        """Number of each hot spare -> its state."""
        self.step = 0
        """Furthest inner step of any replica."""
        self.participants: int | None = None
        """Replicas in the newest quorum."""
        self._losses, self._validations = StepMeans(), StepMeans()
        self._trained_at_end: dict[int, int] | None = None
        self.resumed = 0
        """The step that the run continued from; 0 if it started from scratch."""
        self._continued: RunSummary | None = None
        """The run that this one continues, if its events are known."""
        self._committed = CommittedTokens()
        self._committed_before = 0
        """Tokens that the earlier parts had committed up to the checkpoint that this run continued from."""
        self._outer_steps_before = 0
        """Outer steps committed before the checkpoint that this run continued from."""
        self._rows_left_out: set[int] = set()
        self._more_left_out = 0
        self.data_ended = False
        self.lighthouse_failures = 0
        self.notes: list[Note] = []
        self.checkpoints = SavedCheckpoints()
        """Kept apart from ``notes``, in which thousands of checkpoints would bury the failures."""
        self._transport_limits: set[str] = set()
        self._start = started.time if started else None
        self._last = started.time if started else 0.0
        self._first_step: tuple[float, int] | None = None
        self._awaiting_peer_commit: list[Failure] = []
        """Failures after which no peer has committed an outer step yet."""

    @classmethod
    def read(cls, path: Path) -> RunSummary:
        """Summarize the last run in an ``events.jsonl``, skipping lines that this version cannot parse.

        Raises FileNotFoundError when there is no such file.
        """
        summary = cls()
        with contextlib.closing(EventFile(path)) as file:
            for event in file.rest():
                summary(event)
        return summary

    def read_earlier_parts(self, path: Path) -> None:
        """Add the parts that this run continues from its ``events.jsonl``, if it has seen only its own events."""
        if self.started is None or not self.resumed:
            return
        earlier, began = RunSummary(), round(self.started.time, 3)  # as in the file
        with contextlib.closing(EventFile(path)) as file:
            for event in file.new():
                if isinstance(event, events.RunStarted) and event.time >= began:
                    break
                earlier(event)
        self._previous = earlier if earlier.started else None
        self._find_continued()

    def __str__(self) -> str:
        loss = f", {self.loss_phrase}" if self.loss_phrase else ""
        return f"{self.status} after {self.elapsed:.1f} s: step {self.step} of {self.steps}{loss}"

    @property
    def steps(self) -> int:
        """Target number of inner steps per replica."""
        return self.started.steps if self.started else 0

    @property
    def method(self) -> str:
        """``none``, ``local_sgd`` or ``diloco``."""
        return self.started.method if self.started else "none"

    @property
    def status(self) -> str:
        """``succeeded``, ``failed``, ``interrupted``, or ``running`` while no end has been recorded."""
        return self.finished.status if self.finished else "running"

    @property
    def elapsed(self) -> float:
        """Seconds from the start of the run to its end or, before that, to its last event."""
        return self.finished.seconds if self.finished else self.seconds_at(self._last)

    @property
    def failures(self) -> list[Failure]:
        """Failures of all replicas, oldest first."""
        failures = (failure for replica in self.replicas.values() for failure in replica.failures)
        return sorted(failures, key=lambda failure: failure.event.time)

    @property
    def parts(self) -> list[RunSummary]:
        """The recorded runs that this one continues, oldest first, followed by this run."""
        parts: list[RunSummary] = [self]
        while (before := parts[0]._continued) is not None:
            parts.insert(0, before)
        return parts

    @property
    def all_failures(self) -> list[tuple[Failure, RunSummary]]:
        """Failures in all ``parts``, oldest first, each with its part."""
        return [(failure, part) for part in self.parts for failure in part.failures]

    @property
    def committed_tokens(self) -> int:
        """Tokens that have reached the global parameters since the run started or continued."""
        return self._committed.total

    @property
    def all_committed_tokens(self) -> int:
        """Committed tokens of all ``parts``, without those that a return to a checkpoint between them has undone."""
        return self._committed_before + self._committed.total

    @property
    def outer_steps(self) -> int:
        """Outer steps committed by the furthest replica since the run started or continued."""
        furthest = max((replica.outer_step for replica in self.replicas.values()), default=0)
        return max(0, furthest - self._outer_steps_before)

    @property
    def training(self) -> dict[int, int]:
        """Replica that trains on the shared state, or did when the run ended -> first step whose loss counts."""
        if self._trained_at_end is not None:
            return self._trained_at_end
        # Wait for the replicas of the initial launch, but not for replicas that start later.
        first = self.outer_steps == 0
        return {
            number: replica.reports_from
            for number, replica in self.replicas.items()
            if replica.state in SHARING or (first and replica.state is State.STARTING and replica.attempts < 2)
        }

    @property
    def mean_loss(self) -> tuple[int, float] | None:
        """The newest step that all training replicas have reported, and their mean loss at that step."""
        return self._losses.newest(self.training)

    @property
    def loss(self) -> float | None:
        """The loss of ``mean_loss``; None before the first."""
        return None if self.mean_loss is None else self.mean_loss[1]

    @property
    def loss_phrase(self) -> str:
        """``loss 5.0000``, with its step if that is not the newest step of the run; empty before the first."""
        return "" if self.mean_loss is None else loss_at(*self.mean_loss, self.step)

    @property
    def mean_validation(self) -> tuple[int, float] | None:
        """The newest step that all training replicas have validated, and their mean validation loss."""
        return self._validations.newest(self.training)

    @property
    def validation(self) -> str | None:
        """``mean_validation`` as text."""
        mean = self.mean_validation
        return None if mean is None else f"validation loss {loss_text(mean[1])} at step {mean[0]}"

    @property
    def tokens_per_second(self) -> float:
        """Throughput of all replicas over the whole run, including startup and recovery."""
        return sum(replica.tokens for replica in self.replicas.values()) / self.elapsed if self.elapsed > 0 else 0.0

    def seconds_at(self, time: float) -> float:
        """Convert an epoch time to seconds since the start of the run; never negative, even if a host's clock lags."""
        return 0.0 if self._start is None else max(0.0, time - self._start)

    def remaining_seconds(self, now: float) -> float | None:
        """Estimate the remaining time from the mean pace so far; None until the pace is known."""
        if self._first_step is None or self.step <= self._first_step[1]:
            return None
        since, first = self._first_step
        return max(0.0, now - since) / (self.step - first) * max(0, self.steps - self.step)

    def __call__(self, event: events.Event) -> None:
        """Apply one event. Events that change nothing visible are ignored."""
        if isinstance(event, events.RunStarted):
            if self.started is not None:
                self._previous = copy.copy(self)
            self._clear(event)
            self._committed(event)
            for text in event.notes:
                self._note(event, "info", text)
            return
        if self._start is None:
            self._start = event.time
        self._last = max(self._last, event.time)
        self.checkpoints(event)
        self._committed(event)
        match event:
            case events.Step():
                self._add_step(event)
            case events.Validation():
                self._validations.add(event.replica, event.step, event.loss)
            case events.DataEnded():
                self.data_ended = True
            case events.RowsLeftOut():
                self._add_left_out(event)
            case events.Quorum():
                self._add_quorum(event)
            case events.OuterStep():
                self._add_outer_step(event)
            case events.ReplicaStarted():
                if not any(replica.attempts for replica in self.replicas.values()):
                    self._announce_steps(event)
                replica = self._replica(event.replica)
                replica.state, replica.attempts, replica.healed = State.STARTING, event.attempt + 1, False
                replica.hosts, replica.source = event.hosts, None
                for failure in replica.failures:
                    failure.started = failure.started or event.time
                if event.spare is not None:
                    self.spares[event.spare] = State.STARTING  # a new spare reuses the number
                    self._note(event, "good", f"spare {event.spare} takes the place of replica {event.replica}")
            case events.ReplicaBehind():
                self._replica(event.replica).state = State.BEHIND
            case events.ReplicaRejoined():
                self._add_rejoined(event)
            case events.SourceUsed():
                self._add_source(event)
            case events.TransportLimited() if event.reason not in self._transport_limits:
                self._transport_limits.add(event.reason)
                self._note(event, "warning", f"replica {event.replica} cannot use RDMA: {event.reason}")
            case events.CopiesOff() if not any(note.text.startswith(COPIES_OFF) for note in self.notes):
                self._note(event, "warning", f"{COPIES_OFF} for replica {event.replica}: {event.reason}")
            case events.SpareStarted():
                self.spares[event.spare] = State.STARTING
            case events.SpareReady():
                self.spares[event.spare] = State.READY
            case events.SpareLeft():
                self.spares.pop(event.spare, None)
            case events.SpareFailed():
                self.spares[event.spare] = AFTER_FAILURE.get(event.action, State.RESPAWNING)
                action = "giving it up" if event.action == "give up" else "starting another"
                log = f", log: {event.log}" if event.log else ""
                self._note(event, "bad", f"spare {event.spare} failed: {first_line(event.cause)}; {action}{log}")
            case events.HostsAwaited():
                job = f" (job {event.number})" if event.number else ""
                self._note(event, "info", f"{_spaced(event.job)} waits for hosts{job}: {event.reason}")
            case events.HostsLent():
                gpus = ", ".join(dict.fromkeys(filter(None, event.devices))) or "no GPU reported"
                hosts = event.hosts[0] if len(event.hosts) == 1 else plural(len(event.hosts), "host")
                job = f" (job {event.number})" if event.number else ""
                self._note(event, "info", f"{_spaced(event.job)} runs on {hosts}{job}: {gpus}")
            case events.CopyRestored() if self._replica(event.replica).source is None:
                self._note(event, "info", f"replica {event.replica} loaded its copy of step {event.step}")
            case events.ControllerCutOff():
                action = f"replicas keep training without the controller for up to {event.timeout_seconds:g} s"
                self._note(event, "warning", f"{event.silent} of {plural(event.hosts, 'host')} unreachable: {action}")
            case events.ControllerReconnected():
                self._note(event, "good", f"hosts are reachable again after {event.seconds:.0f} s")
            case events.HostsLeftOut():
                hosts = f"{' and '.join(event.hosts)} {'is' if len(event.hosts) == 1 else 'are'}"
                self._note(event, "bad", f"{hosts} excluded from now on: {event.reason}")
            case events.ReplicaFailed():
                self._add_failure(event)
            case events.ReplicaLost():
                self._replica(event.replica).state = State.LOST
                after = f"{plural(event.failures, 'failure')}: {first_line(event.cause)}"
                self._note(event, "bad", f"replica {event.replica} lost after {after}")
            case events.ReplicaLeft():
                replica = self._replica(event.replica)
                replica.state, replica.heals = State.LEFT, True
                why = ": its hosts are near their time limit, so it moves to others" if event.moves else ""
                self._note(event, "good", f"replica {event.replica} has left{why}")
            case events.Scaled():
                self._scale(event)
            case events.ReplicaFinished():
                replica = self._replica(event.replica)
                replica.state, replica.step, replica.outer_step = State.WAITING, event.step, event.outer_step
                self.step = max(self.step, event.step)
                where = (
                    f"replica {event.replica} {'ended' if event.step < self.steps else 'finished'} at step {event.step}"
                )
                self._note(event, "info", f"{where}, waiting for its peers" if len(self.replicas) > 1 else where)
            case events.FaultInjected():
                target = f"the lighthouse (pid {event.pid})"
                if event.replica is not None:
                    self._replica(event.replica).faults.append(event)
                    process = "actor" if event.rank is None else f"rank {event.rank}"
                    target = f"replica {event.replica} {process} (pid {event.pid})"
                self._note(event, "warning", f"fault injected: {event.signal} to {target} at step {event.step}")
            case events.ReplicasDiffer():
                wrong = f"{'replica' if len(event.wrong) == 1 else 'replicas'} {', '.join(map(str, event.wrong))}"
                action = f"restarting {wrong}" if event.right else "none is known to be right"
                what = f"in their {event.what or 'state'} after outer step {event.outer_step}"
                self._note(event, "bad", f"replicas differ {what}: {action}")
            case events.ReplicaSlow():
                times = f"{event.seconds:.1f} s for outer step {event.outer_step}, the others {event.others:.1f} s"
                self._note(event, "warning", f"replica {event.replica} is slow: {times}")
            case events.ReplicaReplaced():
                speed = f"{event.speed:.0%} of the others' speed, and was slow in {event.windows} windows in a row"
                self._note(
                    event, "warning", f"{self._replica(event.replica).name_with_hosts} has {speed}; replacing it"
                )
            case events.WriteFailed():
                subject, action = "events.jsonl", "training continues, its events are kept in memory"
                if event.replica is not None:
                    part, it = (f"checkpoint of step {event.step}", "it") if event.step else ("metrics", "them")
                    action = "retrying" if event.again else f"training continues without {it}"
                    subject = f"replica {event.replica}'s {part}"
                self._note(event, "bad", f"{subject} could not be written: {event.error}; {action}")
            case events.ExportRefused():
                text = f"replica {event.replica} saves its model in PyTorch's format and not for transformers"
                self._note(event, "bad", f"{text}: {event.reason}")
            case events.LighthouseFailed():
                self.lighthouse_failures += 1
                self._note(event, "bad", f"lighthouse failed: {first_line(event.cause)}; restarting it")
            case events.LighthouseStarted() if self.lighthouse_failures:
                self._note(event, "good", f"lighthouse is back at {event.address}")
            case events.Resumed():
                self._add_resumed(event)
            case events.Restarted():
                self._add_restarted(event)
            case events.ObserverFailed():
                self._note(event, "bad", f"{event.observer} receives no more events: {event.error}; training continues")
            case events.RunEnding():
                action = "all replicas save and end after their current step"
                action += "" if event.reason == events.TOO_FEW_REPLICAS else "; repeat it to stop without saving"
                self._note(event, "warning", f"{event.reason}: {action}")
            case events.RunFinished():
                self._end(event)

    def _replica(self, number: int) -> ReplicaSummary:
        return self.replicas.setdefault(number, ReplicaSummary(replica=number))

    def _note(self, event: events.Event, kind: Kind, text: str) -> None:
        self.notes.append(Note(seconds=self.seconds_at(event.time), kind=kind, text=text))

    def _announce_steps(self, event: events.ReplicaStarted) -> None:
        """Announce the size of the first step, which may take minutes to complete."""
        if self.started is None or not (tokens := self.started.rank_tokens):
            return
        slow = self.started.device == "cpu" and tokens >= SLOW_CPU_TOKENS
        hint = "; on a CPU, a smaller training.local_batch_size or training.seq_len makes it faster" if slow else ""
        self._note(event, "info", f"training begins, with {tokens:,} tokens for each rank{hint}")

    def _scale(self, event: events.Scaled) -> None:
        change = f"from {event.from_replicas} to {event.to_replicas} replicas"
        self._note(event, "good", f"scaled {change} ({event.reason})")
        for number in range(event.to_replicas):
            if (replica := self._replica(number)).state in (State.LEFT, State.LOST):
                replica.state = State.STARTING
        for number, replica in self.replicas.items():
            # Running replicas report their own ReplicaLeft.
            if number >= event.to_replicas and replica.state in (State.RESPAWNING, State.REALLOCATING, State.LOST):
                replica.state = State.LEFT

    def _add_resumed(self, event: events.Resumed) -> None:
        for line in event.ignored:
            self._note(event, "warning", f"checkpoint not used: {line}")
        if not event.step:
            self._note(event, "warning", "no checkpoint can be used, training starts from scratch")
            return
        self.step = self.resumed = event.step
        self._outer_steps_before = event.outer_step
        self._find_continued()
        self._note(event, "info", f"resumed from the checkpoints of step {event.step}, outer step {event.outer_step}")
        for replica in sorted(set(self.replicas) - set(event.replicas)):
            self._note(event, "warning", f"replica {replica} has no checkpoint of that step and heals from its peers")
        for line in event.notes:
            self._note(event, "warning", line)

    def _find_continued(self) -> None:
        """Find the run that wrote the checkpoint: the newest that reached its step, or else the one that came closest.

        A run in between may have started from scratch and kept the checkpoints. No run has the step among its events
        if the hosts saved it without their controller.
        """
        runs, run = [], self._previous
        while run is not None:
            runs.append(run)
            run = run._previous
        self._continued = max(runs, key=lambda run: min(run.step, self.resumed), default=None)
        self._committed_before, step = 0, self.resumed
        for part in reversed(self.parts[:-1]):
            self._committed_before += part._committed.up_to(step)
            step = min(step, part.resumed)

    def _add_restarted(self, event: events.Restarted) -> None:
        source = "the copies in memory" if event.source == "copies" else "the checkpoint"
        where = f"{source} of step {event.step}" if event.step else "step 0, because it has no checkpoint yet"
        self._note(event, "warning", f"no replica has a state: the run restarts from {where}")
        self.step, self._first_step = event.step, None
        for number in event.stopped:
            self._replica(number).state = State.RESPAWNING
        for number, replica in self.replicas.items():
            replica.heals = number not in event.replicas
            replica.outer_step = min(replica.outer_step, event.outer_step)

    def _add_step(self, event: events.Step) -> None:
        replica = self._replica(event.replica)
        if not math.isfinite(event.loss) and (replica.loss is None or math.isfinite(replica.loss)):
            self._note(event, "bad", f"replica {event.replica} loss is {event.loss} at step {event.step}")
        replica.step, replica.loss, replica.loss_step = event.step, event.loss, event.step
        replica.tokens += event.tokens
        # Average tokens and seconds rather than their ratio, so that each step is weighted by its duration.
        replica.recent_tokens += SMOOTHING * (event.tokens - replica.recent_tokens)
        replica.recent_seconds += SMOOTHING * (event.seconds - replica.recent_seconds)
        self.step = max(self.step, event.step)
        if self._first_step is None:
            self._first_step = event.time, event.step
        if replica.state is State.STARTING:
            # A restarted replica's steps do not count until it has healed.
            heals = replica.heals and len(self.replicas) > 1 and self.method != "none"
            replica.state = State.HEALING if heals else State.TRAINING
        elif replica.state is State.HEALING and self.method == "none":
            replica.state, replica.reports_from = State.TRAINING, event.step
        if replica.state in SHARING and event.step >= replica.reports_from:
            self._losses.add(event.replica, event.step, event.loss)

    def _add_left_out(self, event: events.RowsLeftOut) -> None:
        new = [why for row, why in zip(event.rows, event.why, strict=False) if row not in self._rows_left_out]
        for why in new[: max(0, MAX_ROW_NOTES - self.rows_left_out)]:
            self._note(event, "warning", f"skipped in the data: {why}")
        self._rows_left_out.update(event.rows)
        self._more_left_out += event.more

    @property
    def rows_left_out(self) -> int:
        """Number of unusable documents skipped."""
        return len(self._rows_left_out) + self._more_left_out

    def _add_quorum(self, event: events.Quorum) -> None:
        replica = self._replica(event.replica)
        self.participants = event.participants
        replica.healed = replica.healed or event.healing
        # A finished replica still joins quorums for unfinished peers, which does not change its state.
        if replica.state in ALIVE:
            replica.state = State.HEALING if event.healing else State.TRAINING

    def _add_outer_step(self, event: events.OuterStep) -> None:
        replica = self._replica(event.replica)
        if not event.committed:
            replica.outer_failures += 1
            why = f": {first_line(event.error)}" if event.error else ""
            subject = f"outer step {event.outer_step + 1} at step {event.step}"
            self._note(event, "warning", f"replica {event.replica} did not commit {subject}{why}")
            return
        for failure in self._awaiting_peer_commit:
            if failure.event.replica != event.replica:
                failure.peers = event
        self._awaiting_peer_commit = [failure for failure in self._awaiting_peer_commit if failure.peers is None]
        if event.steps_cut:
            self._add_cut(event, replica)
        replica.outer_steps += 1
        replica.outer_step, replica.step = event.outer_step, event.step
        if not event.contributed:
            replica.loss = None  # it has healed, so its last loss belongs to a discarded state
        if not event.contributed or replica.state in (State.HEALING, State.BEHIND):
            replica.reports_from = event.step + 1
        self.step = max(self.step, event.step)
        if replica.state in ALIVE:
            replica.state = State.TRAINING
            self._mark_recovered(event, replica, "healed from its peers" if replica.healed else "commits again")

    def _add_cut(self, event: events.OuterStep, replica: ReplicaSummary) -> None:
        """Count a window that ended early. Only the first of a series gets a note."""
        if replica.last_cut is None or event.outer_step > replica.last_cut + QUIET_WINDOWS:
            early = plural(event.steps_cut, "step") + " early"
            self._note(event, "warning", f"{replica.name_with_hosts} is slow and ended its window {early}")
        replica.windows_cut, replica.steps_cut = replica.windows_cut + 1, replica.steps_cut + event.steps_cut
        replica.last_cut = event.outer_step
        replica.reports_from = max(replica.reports_from, event.step)  # no mean waits for the steps that it skipped

    def _add_rejoined(self, event: events.ReplicaRejoined) -> None:
        replica = self._replica(event.replica)
        if replica.state not in ALIVE:
            return
        replica.state, replica.healed, replica.loss = State.TRAINING, True, None
        replica.outer_step, replica.step, replica.reports_from = event.outer_step, event.step, event.step + 1
        how = "continues from its copy in memory" if event.source is None else "healed from its peers"
        self._mark_recovered(event, replica, how)

    def _add_source(self, event: events.SourceUsed) -> None:
        if event.source in ("checkpoint", "initial state") and self.method == "none" and len(self.replicas) == 1:
            self._note(event, "good", return_text(event, event.step))  # a single replica has no outer step to wait for
        else:
            self._replica(event.replica).source = event

    def _mark_recovered(
        self, event: events.OuterStep | events.ReplicaRejoined, replica: ReplicaSummary, how: str
    ) -> None:
        """Mark the replica's open failures as recovered by this event. A known source replaces ``how``."""
        recovered = [failure for failure in replica.failures if failure.back is None]
        for failure in recovered:
            failure.back = event.time
        after = ""
        if recovered:
            subject = "the fault" if recovered[0].injected else "its failure"
            after = f", back {recovered[0].recovery_seconds:.1f} s after {subject}"
        if replica.source is not None:
            self._note(event, "good", return_text(replica.source, event.step, after))
        elif recovered or replica.healed:
            self._note(event, "good", f"replica {event.replica} {how} at step {event.step}{after}")
        replica.healed, replica.source = False, None

    def _add_failure(self, event: events.ReplicaFailed) -> None:
        replica = self._replica(event.replica)
        faults = [fault for fault in replica.faults if 0 <= event.time - fault.time <= FAULT_WINDOW]
        since = min((fault.time for fault in faults), default=event.time)
        replica.failures.append(Failure(event=event, since=since, injected=bool(faults)))
        self._awaiting_peer_commit.append(replica.failures[-1])
        replica.faults.clear()
        replica.heals = True
        replica.state = AFTER_FAILURE.get(event.action, State.RESPAWNING)
        replica.recent_tokens = replica.recent_seconds = 0.0
        process = f"replica {event.replica}" + ("" if event.rank is None else f" rank {event.rank}")
        if event.rank is not None and len({host for each in self.replicas.values() for host in each.hosts}) > 1:
            process += f" on {replica.hosts[event.rank]}"
        action = "giving it up" if replica.state is State.LOST else replica.state.value
        cause = first_line(event.cause)
        log = f", log: {event.log}" if event.log else ""
        self._note(event, "bad", f"{process} failed at step {event.step}: {cause}; {action}{log}")

    def _end(self, event: events.RunFinished) -> None:
        self._trained_at_end = self.training
        self.finished = event
        for replica in self.replicas.values():
            gone = replica.state in (State.LOST, State.LEFT)
            if replica.state is State.WAITING or (event.status == "succeeded" and not gone):
                replica.state = State.FINISHED
            elif not gone:
                replica.state = State.STOPPED
        reason = f": {first_line(event.reason)}" if event.reason else ""
        kinds: dict[str, Kind] = {"succeeded": "good", "interrupted": "warning"}
        self._note(event, kinds.get(event.status, "bad"), f"run {event.status} after {event.seconds:.1f} s{reason}")


def first_line(text: str) -> str:
    """Return the most informative line of a cause: the last of a traceback, else the first; empty if there is none."""
    lines = [line.strip() for line in text.splitlines() if line.strip()] or [""]
    return lines[-1] if lines[0].startswith("Traceback") else lines[0]


def loss_text(loss: float) -> str:
    """Format a loss with four decimals, or in scientific notation if it would not fit the column."""
    return f"{loss:.4f}" if abs(loss) < 1000 or not math.isfinite(loss) else f"{loss:.2e}"


def loss_at(loss_step: int, loss: float, step: int) -> str:
    """Format a loss as ``loss 5.0000``, adding ``loss_step`` if that differs from ``step``."""
    return f"loss {loss_text(loss)}" + ("" if loss_step == step else f" at step {loss_step}")


def plural(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _spaced(job: str) -> str:
    """Turn a job's name, such as ``replica2``, into ``replica 2``."""
    return re.sub(r"(?<=[a-z])(?=\d+$)", " ", job)
