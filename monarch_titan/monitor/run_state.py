"""The state of a run, folded from its events.

All views read this one fold. The wording of its messages is in ``event_messages.py``.
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from monarch_titan.control import events
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.formats import first_line, loss_at, loss_text
from monarch_titan.monitor.gpu_hours import GpuHours
from monarch_titan.monitor.host_states import HostStates
from monarch_titan.monitor.hour_shares import GpuTimeUse, HourShares
from monarch_titan.monitor.outliers import DISCARDING, OutlierSummary, is_refused
from monarch_titan.monitor.replica_summary import (
    AFTER_FAILURE,
    ALIVE,
    SHARING,
    FailureSummary,
    ReplicaStatus,
    ReplicaSummary,
)
from monarch_titan.monitor.saved_checkpoints import SavedCheckpoints
from monarch_titan.monitor.step_means import StepMeans
from monarch_titan.monitor.step_statistics import StepReading
from monarch_titan.monitor.trained_data import TrainedData
from monarch_titan.runtime.plurals import plural

SMOOTHING = 0.5
"""Weight of the newest step in a replica's moving average of tokens/s."""

FAULT_WINDOW = 60.0
"""A failure within this many seconds of an injected fault is attributed to that fault."""

WITHOUT_END = {True: "", False: "its controller was killed", None: "it still runs, or its controller was killed"}
"""``RunState.is_alive`` -> why the run has recorded no end."""


class RunState:
    """All of ``monitor.summary.RunSummary`` except its notes, which are worded from this state."""

    def __init__(self) -> None:
        self._previous: Self | None = None
        """The run before this one in the same folder, whether this one resumes it or not."""
        self.is_alive: bool | None = True
        """Whether the controller lives, or None if that is unknown. A reader outside the controller sets it."""
        self._clear(None)

    def _clear(self, started: events.RunStarted | None) -> None:
        self.started = started
        self.finished: events.RunFinished | None = None
        self.replicas = {r: ReplicaSummary(replica=r) for r in range(started.num_replicas if started else 0)}
        self.spares = dict.fromkeys(range(started.spares if started else 0), ReplicaStatus.STARTING)
        """Number of each hot spare -> its state."""
        self.step = 0
        """Furthest inner step of any replica."""
        self.added_steps = self.added_before = 0
        """``OuterStep.added_steps``, now and at the checkpoint that the run resumed from."""
        self.repeated_steps = self.repeated_before = 0
        """``OuterStep.repeated_steps`` of the newest ``Step``. Curves add it to the number, so that none turns."""
        self.last_make_up: events.OuterStep | None = None
        self.participants: int | None = None
        """Replicas in the newest quorum."""
        self.losses = StepMeans(window=self.sync_steps)
        self.validations = StepMeans(window=self.sync_steps)
        self.skipped_validations: dict[int, str] = {}
        """Step -> error, for the validations that a replica had to skip. An empty share of the data does not count."""
        self._has_empty_share = False
        self.training = dict.fromkeys(self.replicas, 0)
        """Replica that trains on the shared state, or did when the run ended -> first step whose loss counts."""
        self._is_first_window = True
        self.resumed = 0
        """The step that the run resumed from; 0 if it started from scratch."""
        self._resumed_run: Self | None = None
        """The run that this one resumes, if its events are known."""
        self.trained = TrainedData(started)
        self.tokens_before = 0
        """The tokens in the checkpoint that the run resumed from, over all phases; 0 if it has not counted them."""
        self._counted_before = 0
        """The same by the events of the earlier starts."""
        self._with_checkpoint: list[int] | None = None
        """The replicas that have a part of that checkpoint."""
        self.follows_change = started is not None and started.follows_change
        self.recovered: list[FailureSummary] = []
        """The failures that the newest event has ended."""
        self.highest_learning_rate = 0.0
        self.parent: dict[str, Any] | None = None
        self.hosts = HostStates()
        self.hours = GpuHours(started, self.hosts)
        self._seconds_before = dict.fromkeys(GpuTimeUse, 0.0)
        """GPU seconds of the earlier starts."""
        self._outer_steps_before = 0
        """Outer steps committed before the checkpoint that this run resumed from."""
        self.skipped_rows: set[int] = set()
        """Indices of the unusable documents, as far as the ranks have listed them."""
        self._more_left_out = 0
        self.outliers = OutlierSummary()
        self.data_ended = False
        self.missed_on_end: events.OnEndMissed | None = None
        self.lighthouse_failures = 0
        self.repeats: dict[str, events.ReplicaFailed] = {}
        """A step or a batch that keeps failing -> its newest failure."""
        self.checkpoints = SavedCheckpoints()
        """Kept apart from ``notes``, in which thousands of checkpoints would bury the failures."""
        self.copies_off = False
        """Whether any replica has trained without copies in host memory."""
        self.transport_limits: set[str] = set()
        """Reasons why replicas cannot use RDMA."""
        self.fallbacks: set[str] = set()
        """Subjects of the fallbacks that any host uses."""
        self._start = started.time if started else None
        self._last = started.time if started else 0.0
        self._first_step: tuple[float, int] | None = None
        self._scaled_to = 0
        self._awaiting_peer_commit: list[FailureSummary] = []
        """Failures after which no peer has committed an outer step yet."""

    @classmethod
    def read(cls, path: Path | str) -> Self:
        """Summarize the last run in an ``events.jsonl``, skipping lines that this version cannot parse.

        Raises FileNotFoundError when there is no such file.
        """
        summary = cls()
        with contextlib.closing(EventFile(Path(path))) as file:
            for event in file.rest():
                summary(event)
        return summary

    def read_earlier_parts(self, path: Path) -> None:
        """Read the earlier starts of a resumed run from ``events.jsonl``, if this state has only the newest start."""
        if self.started is None or not self.resumed:
            return
        earlier = type(self)()
        began = round(self.started.time, 3)  # as in the file
        with contextlib.closing(EventFile(path)) as file:
            for event in file.new():
                if isinstance(event, events.RunStarted) and event.time >= began:
                    break
                earlier(event)
        earlier.hours.end(earlier._last, next_start=began)
        self._previous = earlier if earlier.started else None
        self._find_resumed_run()

    def __str__(self) -> str:
        loss = f", {self.loss_phrase}" if self.loss_phrase else ""
        return f"{self.status} after {self.elapsed:.1f} s: step {self.step} of {self.steps}{loss}"

    @property
    def steps(self) -> int:
        """The step at which the run ends."""
        return self.started.steps + self.added_steps if self.started else 0

    @property
    def sync_steps(self) -> int:
        return max(1, self.started.sync_steps) if self.started else 1

    @property
    def method(self) -> str:
        """``none``, ``local_sgd`` or ``diloco``."""
        return self.started.method if self.started else "none"

    @property
    def status(self) -> str:
        """``succeeded``, ``failed`` or ``interrupted``; before that ``running``, or else ``no end recorded``."""
        if self.finished:
            return self.finished.status
        return "running" if self.is_alive else "no end recorded"

    @property
    def is_running(self) -> bool:
        return self.finished is None and bool(self.is_alive)

    @property
    def reason(self) -> str:
        """The reason for ``status``, in one line."""
        return first_line(self.finished.reason) if self.finished else WITHOUT_END[self.is_alive]

    def state_text(self, replica: ReplicaSummary) -> str:
        """Return a replica's state. It is unknown once the controller is gone, since no further event is logged."""
        is_known = self.finished or self.is_alive or replica.state in (ReplicaStatus.LEFT, ReplicaStatus.LOST)
        return replica.state.value if is_known else "unknown"

    @property
    def elapsed(self) -> float:
        """Seconds from the start of the run to its end or, before that, to its last event."""
        return self.finished.seconds if self.finished else self.seconds_at(self._last)

    @property
    def failures(self) -> list[FailureSummary]:
        """Failures of all replicas, oldest first."""
        failures = (failure for replica in self.replicas.values() for failure in replica.failures)
        return sorted(failures, key=lambda failure: failure.event.time)

    @property
    def parts(self) -> list[Self]:
        """The recorded runs that this one resumes, oldest first, followed by this run."""
        parts: list[Self] = [self]
        while (before := parts[0]._resumed_run) is not None:
            parts.insert(0, before)
        return parts

    @property
    def all_failures(self) -> list[tuple[FailureSummary, Self]]:
        """Failures in all starts of the run (``parts``), oldest first, each with its start."""
        return [(failure, start) for start in self.parts for failure in start.failures]

    @property
    def command_starts(self) -> list[Self]:
        """The last ``parts``, which one command has started: there is one for each size of the replicas."""
        parts = self.parts
        return parts[max((index for index, each in enumerate(parts) if not each.follows_change), default=0) :]

    @property
    def last_time(self) -> float:
        """The epoch time of the newest event."""
        return self._last

    @property
    def tokens(self) -> int:
        """The tokens in the weights, over all starts and phases."""
        return self.tokens_at_start + self.trained.total

    @property
    def tokens_at_start(self) -> int:
        return self.tokens_before or self._counted_before

    def tokens_up_to(self, step: int) -> int:
        """Return the tokens that a checkpoint of ``step`` holds."""
        start = self
        while step < start.resumed and start._resumed_run is not None:
            start = start._resumed_run
        return start.tokens_at_start + start.trained.tokens(step)

    @property
    def outer_steps(self) -> int:
        """Outer steps committed by the furthest replica since the run started or resumed."""
        furthest = max((replica.outer_step for replica in self.replicas.values()), default=0)
        return max(0, furthest - self._outer_steps_before)

    def _update_training(self, event: events.Event) -> None:
        """Update ``training``, for only the event's replica if it has one. A loop over all would dominate a read."""
        own = self.replicas.get(getattr(event, "replica", -1))
        changed = [own] if own else self.replicas.values()
        if own is None or (self._is_first_window and isinstance(event, events.OuterStep | events.ReplicaRejoined)):
            self._is_first_window = self.outer_steps == 0
            changed = self.replicas.values()
        for replica in changed:
            if replica.state in SHARING or (self._is_first_window and self._begins_with_state(replica)):
                self.training[replica.replica] = replica.reports_from
            else:
                self.training.pop(replica.replica, None)

    def _begins_with_state(self, replica: ReplicaSummary) -> bool:
        """Whether a mean waits for a replica's first step. One that starts later, or has to heal, would hold it up."""
        has_checkpoint = self._with_checkpoint is None or replica.replica in self._with_checkpoint
        is_added = self.started is not None and replica.replica >= self.started.num_replicas
        return replica.state is ReplicaStatus.STARTING and replica.attempts < 2 and has_checkpoint and not is_added

    @property
    def mean_loss(self) -> tuple[int, float] | None:
        """The newest step that all training replicas have reported, and their mean loss at that step."""
        return self.losses.newest(self.training)

    @property
    def readings(self) -> Mapping[StepReading, float]:
        """The gradient norm and the other readings of the run at the step of ``mean_loss``."""
        return self.losses.readings() if self.mean_loss else {}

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
        return self.validations.newest(self.training)

    @property
    def validation(self) -> str | None:
        """``mean_validation`` as text, with the validations that were skipped."""
        skipped = self.skipped_validations
        if (mean := self.mean_validation) is not None:
            text = f"validation loss {loss_text(mean[1])} at step {mean[0]}"
            return f"{text} ({plural(len(skipped), 'validation')} skipped)" if skipped else text
        return "nothing was validated" if skipped or (self._has_empty_share and self.finished) else None

    @property
    def tokens_per_second(self) -> float:
        """The tokens that this start has added to the weights, per second, including startup and recovery."""
        seconds = self._last - self.started.time if self.started else 0.0
        tokens = self.trained.total if self.trained.has_tokens else sum(each.tokens for each in self.replicas.values())
        return tokens / seconds if seconds > 0 else 0.0

    def speeds(self, now: float) -> dict[int, float]:
        """Return the present tokens per second of each replica that trains."""
        return self.logged_speeds(now) if self.is_running else {}

    def logged_speeds(self, time: float) -> dict[int, float]:
        """Return each training replica's tokens per second at the newest event, also if the run has died since."""
        rates = ((each, each.tokens_per_second) for each in self.replicas.values() if each.has_logged_recently(time))
        idle = self.trained.idle_replicas
        return {each.replica: rate for each, rate in rates if rate is not None and each.replica not in idle}

    def speed(self, now: float) -> float | None:
        """Return the present tokens per second of all replicas, or None if none trains."""
        return sum(speeds.values()) if (speeds := self.speeds(now)) else None

    @property
    def learning_rate(self) -> float | None:
        """The learning rate at the step of ``mean_loss``."""
        return next((value for reading, value in self.readings.items() if reading.field == "lr"), None)

    @property
    def rows_left_out(self) -> int:
        """Number of unusable documents skipped."""
        return len(self.skipped_rows) + self._more_left_out

    @property
    def outage(self) -> events.OutageBegan | None:
        """The outage that the run is waiting out."""
        return self.hours.outage

    def all_hours(self, now: float = 0.0) -> HourShares:
        """Return the GPU time of all recorded starts by cause, until the epoch time ``now`` or the last event."""
        own = self.hours.seconds(now=max(now, self._last))
        return HourShares(
            seconds={cause: self._seconds_before[cause] + own[cause] for cause in GpuTimeUse},
            unit="Rank hours" if self.started and self.started.device == "cpu" else "GPU hours",
            since_step=self.parts[0].resumed,
        )

    def is_back_at_once(self, used: events.SourceUsed) -> bool:
        """Whether loading this state completes a return: a single replica has no outer step to wait for."""
        return used.source in ("checkpoint", "initial state") and self.method == "none" and len(self.replicas) == 1

    def is_first_repeat(self, event: events.ReplicaFailed) -> bool:
        """Whether a failure that has not been applied yet is the first to repeat at its step or batch."""
        return bool(event.place) and event.place not in self.repeats and event.blame != event.suspect

    def seconds_at(self, time: float) -> float:
        """Convert an epoch time to seconds since the start of the run; never negative, even if a host's clock lags."""
        return 0.0 if self._start is None else max(0.0, time - self._start)

    @property
    def planned_replicas(self) -> int:
        """The replicas whose tokens each step should have."""
        return self._scaled_to or (self.started.num_replicas if self.started else 0)

    def remaining_seconds(self, now: float) -> float | None:
        """Estimate the remaining time from the mean pace so far; None until that is known, and after the end."""
        if self._first_step is None or not self.is_running:
            return None
        since, first = self._first_step
        last = self.last_make_up
        if (taken := self.step + max(self.repeated_steps, last.repeated_steps if last else 0) - first) <= 0:
            return None
        slowdown = max(1.0, self.planned_replicas / (self.participants or math.inf)) if last else 1.0
        return max(0.0, now - since) / taken * max(0, self.steps - self.step) * slowdown

    @property
    def remaining_qualifier(self) -> str:
        """The words before ``remaining_seconds``. Data that ends may do so before the last step."""
        return "at most" if self.started and self.started.data_ends else "about"

    def __call__(self, event: events.Event) -> None:
        """Apply one event. Events that change nothing visible are ignored."""
        self.recovered = []
        if isinstance(event, events.RunStarted):
            self._begin(event)
        if self._start is None:
            self._start = event.time
        self._last = max(self._last, event.time)
        self._update(event)

    def _begin(self, event: events.RunStarted) -> None:
        if self.started is not None:
            self.hours.end(self._last, next_start=event.time)
            self._previous = copy.copy(self)
        self._clear(event)
        if self.follows_change and self._previous is not None:
            self._start = self._previous._start
            self._find_resumed_run()

    def _update(self, event: events.Event) -> None:
        self.checkpoints(event)
        self.outliers(event)
        self.trained(event)
        self.hours(event)
        self.hosts(event)
        self._apply(event)
        if self.finished is None:
            self._update_training(event)

    def _apply(self, event: events.Event) -> None:
        match event:
            case events.Step():
                self._add_step(event)
            case events.Validation():
                self.validations.add(event.replica, event.step, event.loss, event.loss_tokens)
            case events.ValidationSkipped():
                self._skip_validation(event)
            case events.OutlierFound() if event.action in DISCARDING:
                self._discard(event)
            case events.DataEnded():
                self.data_ended = True
            case events.RowsLeftOut():
                self.skipped_rows.update(event.rows)
                self._more_left_out += event.more
            case events.Quorum():
                self._add_quorum(event)
            case events.OuterStep():
                self._add_outer_step(event)
            case events.ReplicaStarted():
                self._add_start(event)
            case events.ReplicaBehind():
                self._replica(event.replica).state = ReplicaStatus.BEHIND
            case events.ReplicaRejoined():
                self._add_rejoined(event)
            case events.SourceUsed() if self.is_back_at_once(event):
                self._mark_recovered(self._replica(event.replica), event.time)
            case events.SourceUsed():
                self._replica(event.replica).source = event
            case events.TransportLimited():
                self.transport_limits.add(event.reason)
            case events.FallbackUsed():
                self.fallbacks.add(event.subject)
            case events.CopiesOff():
                self.copies_off = True
            case events.SpareStarted():
                self.spares[event.spare] = ReplicaStatus.STARTING
            case events.SpareReady():
                self.spares[event.spare] = ReplicaStatus.READY
            case events.SpareLeft():
                self.spares.pop(event.spare, None)
            case events.SpareFailed():
                self.spares[event.spare] = AFTER_FAILURE.get(event.action, ReplicaStatus.RESPAWNING)
            case events.ReplicaFailed():
                self._add_failure(event)
                if event.place:
                    self.repeats[event.place] = event
            case events.RepeatEnded():
                self.repeats.pop(event.place, None)
            case events.CheckpointDamaged():
                self._replica(event.replica).heals = True
            case events.ReplicaLost():
                self._replica(event.replica).state = ReplicaStatus.LOST
            case events.OnEndMissed():
                self.missed_on_end = event
            case events.ReplicaLeft():
                replica = self._replica(event.replica)
                replica.state = ReplicaStatus.LEFT
                replica.heals = True
                replica.has_left = True
            case events.Scaled():
                self._scale(event)
            case events.ReplicaFinished():
                replica = self._replica(event.replica)
                replica.state = ReplicaStatus.WAITING
                replica.step = event.step
                replica.outer_step = event.outer_step
                self.step = max(self.step, event.step)
                # If it has failed after its last outer step, it takes no other, and does not repeat its validation.
                self._mark_recovered(replica, event.time)
                self.validations.excuse(event.replica, event.step)
            case events.FaultInjected() if event.replica is not None:
                self._replica(event.replica).faults.append(event)
            case events.LighthouseFailed():
                self.lighthouse_failures += 1
            case events.Resumed() if event.step:
                self.step = self.resumed = event.step
                self._outer_steps_before = event.outer_step
                self.tokens_before = event.tokens
                self._with_checkpoint = event.replicas
                self.parent = event.parent
                self.added_steps = self.added_before = event.added_steps
                self.repeated_steps = self.repeated_before = event.repeated_steps
                self._find_resumed_run()
            case events.Restarted():
                self._add_restarted(event)
            case events.RunFinished():
                self._end(event)

    def _replica(self, number: int) -> ReplicaSummary:
        if number not in self.replicas:
            self.replicas[number] = ReplicaSummary(replica=number)
        return self.replicas[number]

    def _add_start(self, event: events.ReplicaStarted) -> None:
        replica = self._replica(event.replica)
        replica.state = ReplicaStatus.STARTING
        replica.attempts = event.attempt + 1
        replica.healed = False
        replica.hosts = event.hosts
        replica.source = None
        for failure in replica.failures:
            failure.started = failure.started or event.time
        if event.spare is not None:
            self.spares[event.spare] = ReplicaStatus.STARTING  # a new spare reuses the number

    def _scale(self, event: events.Scaled) -> None:
        self._scaled_to = event.to_replicas
        for number in range(event.to_replicas):
            if (replica := self._replica(number)).state in (ReplicaStatus.LEFT, ReplicaStatus.LOST):
                replica.state = ReplicaStatus.STARTING
        for number, replica in self.replicas.items():
            # Running replicas report their own ReplicaLeft.
            if number >= event.to_replicas and replica.state in (
                ReplicaStatus.RESPAWNING,
                ReplicaStatus.REALLOCATING,
                ReplicaStatus.LOST,
            ):
                replica.state = ReplicaStatus.LEFT

    def _find_resumed_run(self) -> None:
        """Find the run that wrote the checkpoint. A run in between may have started from scratch and saved nothing.

        Choose the newest run with that checkpoint among its events. Older files have no such events, and hosts without
        their controller write none. In that case, choose the newest run that reached the step, or that trained and did
        not succeed.
        """
        runs: list[Self] = []
        run = self._previous
        while run is not None:
            runs.append(run)
            run = run._previous
        saved = [each for each in runs if self.resumed in (one.step for one in each.checkpoints.complete)]
        cut_off = [each for each in runs if each.step > each.resumed and each.status != "succeeded"]
        possible = [each for each in runs if each.step >= self.resumed or each in cut_off]
        if runs:
            self._resumed_run = (saved or possible or runs)[0]
            self._counted_before = self._resumed_run.tokens_up_to(self.resumed)
            self._seconds_before = self._seconds_of(runs)

    def _seconds_of(self, earlier: list[Self]) -> dict[GpuTimeUse, float]:
        """Sum the GPU seconds of this run's starts among ``earlier``, newest first, also if they saved nothing."""
        parts = self.parts
        total = dict.fromkeys(GpuTimeUse, 0.0)
        step = self.resumed
        for run in earlier[: earlier.index(parts[0]) + 1]:
            if run.resumed or run in parts:
                for cause, seconds in run.hours.seconds(up_to_step=step).items():
                    total[cause] += seconds
                step = min(step, run.resumed)
        return total

    def _add_restarted(self, event: events.Restarted) -> None:
        self.step = event.step
        self._first_step = None
        for number in event.stopped:
            self._replica(number).state = ReplicaStatus.RESPAWNING
        for number, replica in self.replicas.items():
            replica.heals = number not in event.replicas
            replica.outer_step = min(replica.outer_step, event.outer_step)
            replica.reports_from = min(replica.reports_from, event.step + 1)

    def _add_step(self, event: events.Step) -> None:
        replica = self._replica(event.replica)
        replica.step = event.step
        replica.loss = event.loss
        replica.loss_step = event.step
        replica.tokens = replica.tokens + event.tokens
        replica.newest = event
        self.highest_learning_rate = max(self.highest_learning_rate, event.lr or 0.0)
        # Average tokens and seconds rather than their ratio, so that each step is weighted by its duration.
        replica.recent_tokens += SMOOTHING * (event.tokens - replica.recent_tokens)
        replica.recent_seconds += SMOOTHING * (event.seconds - replica.recent_seconds)
        self.step = max(self.step, event.step)
        self.repeated_steps = max(self.repeated_steps, replica.repeated_steps)
        if self._first_step is None:
            self._first_step = event.time, event.step + self.repeated_steps
        if replica.state is ReplicaStatus.STARTING:
            # A restarted replica's steps do not count until it has healed.
            heals = replica.heals and len(self.replicas) > 1 and self.method != "none"
            replica.state = ReplicaStatus.HEALING if heals else ReplicaStatus.TRAINING
        elif replica.state is ReplicaStatus.HEALING and self.method == "none":
            replica.state = ReplicaStatus.TRAINING
            replica.reports_from = event.step
        if self.outliers.is_discarded(event):
            replica.loss = None
        elif replica.state in SHARING and event.step >= replica.reports_from:
            self.losses.add(event.replica, event.step, event.loss, event.loss_tokens, event)
            for idle in self.trained.idle_replicas:
                self.losses.excuse(idle, event.step)

    def _skip_validation(self, event: events.ValidationSkipped) -> None:
        if not event.leaves_gap:
            self.validations.excuse(event.replica, event.step)
        if event.error or not event.is_share:
            self.skipped_validations[event.step] = event.error
        else:
            self._has_empty_share = True

    def _discard(self, event: events.OutlierFound) -> None:
        for means in (self.losses, self.validations):
            means.discard(event, self.outliers.first_step(event))
        replica = self._replica(event.replica)
        replica.loss = None
        if event.in_all:  # its outer step tells where the run continues
            self.step = self.outliers.first_step(event) - 1
        else:
            replica.reports_from = event.step + 1

    def _add_quorum(self, event: events.Quorum) -> None:
        replica = self._replica(event.replica)
        self.participants = event.participants
        replica.healed = replica.healed or event.healing
        # A finished replica still joins quorums for unfinished peers, which does not change its state.
        if replica.state in ALIVE:
            replica.state = ReplicaStatus.HEALING if event.healing else ReplicaStatus.TRAINING

    def _add_outer_step(self, event: events.OuterStep) -> None:
        replica = self._replica(event.replica)
        replica.waiting_seconds += event.waiting_seconds
        if not event.committed:
            replica.outer_failures += 1
            if is_refused(event):
                replica.sums_refused += 1
            return
        for failure in self._awaiting_peer_commit:
            if failure.event.replica != event.replica:
                failure.peers = event
        self._awaiting_peer_commit = [failure for failure in self._awaiting_peer_commit if failure.peers is None]
        if event.steps_cut:
            self._add_cut(event, replica)
        replica.outer_steps += 1 + event.merged
        replica.update_norm = event.update_norm
        replica.outer_step = event.outer_step
        replica.step = event.step
        if not event.contributed:
            replica.loss = None  # it has healed, so its last loss belongs to a discarded state
        if not event.contributed or replica.state in (ReplicaStatus.HEALING, ReplicaStatus.BEHIND):
            replica.reports_from = event.step + 1
        self.step = max(self.step, event.step)
        replica.went_back = event.made_up if event.repeated_steps > replica.repeated_steps else 0
        replica.repeated_steps = event.repeated_steps
        self.added_steps = event.added_steps
        if event.made_up:
            self.step = event.step
            self.last_make_up = event
            replica.reports_from = min(replica.reports_from, event.step + 1)
        if replica.state in ALIVE:
            replica.state = ReplicaStatus.TRAINING
            self._mark_recovered(replica, event.time)

    def _add_cut(self, event: events.OuterStep, replica: ReplicaSummary) -> None:
        """Count a window that ended early."""
        replica.windows_cut = replica.windows_cut + 1
        replica.steps_cut = replica.steps_cut + event.steps_cut
        replica.last_cut = event.outer_step
        replica.reports_from = max(replica.reports_from, event.step + 1)  # no mean waits for the skipped steps

    def _add_rejoined(self, event: events.ReplicaRejoined) -> None:
        replica = self._replica(event.replica)
        if replica.state not in ALIVE:
            return
        replica.state = ReplicaStatus.TRAINING
        replica.loss = None
        replica.outer_step = event.outer_step
        replica.step = event.step
        replica.reports_from = event.step + 1
        self._mark_recovered(replica, event.time)

    def _mark_recovered(self, replica: ReplicaSummary, time: float) -> None:
        starts = self.command_starts if self.follows_change and replica.outer_steps <= 1 else [self]
        for start in (each for each in starts if replica.replica in each.replicas):
            self.recovered += start.replicas[replica.replica].open_failures
        for failure in self.recovered:
            failure.back = time
        replica.healed = False
        replica.source = None

    def _add_failure(self, event: events.ReplicaFailed) -> None:
        replica = self._replica(event.replica)
        faults = [fault for fault in replica.faults if 0 <= event.time - fault.time <= FAULT_WINDOW]
        since = min((fault.time for fault in faults), default=event.time)
        replica.failures.append(FailureSummary(event=event, since=since, injected=bool(faults)))
        self._awaiting_peer_commit.append(replica.failures[-1])
        replica.faults.clear()
        replica.heals = True
        replica.state = AFTER_FAILURE.get(event.action, ReplicaStatus.RESPAWNING)
        replica.recent_tokens = replica.recent_seconds = 0.0

    def _end(self, event: events.RunFinished) -> None:
        self.finished = event
        for replica in self.replicas.values():
            gone = replica.state in (ReplicaStatus.LOST, ReplicaStatus.LEFT)
            trained_all = replica.state is ReplicaStatus.WAITING and (replica.step >= self.steps or self.data_ended)
            if trained_all or (event.status == "succeeded" and not gone):
                replica.state = ReplicaStatus.FINISHED
            elif not gone:
                replica.state = ReplicaStatus.STOPPED
