"""Shows a run's progress: a live table on a terminal, plain lines elsewhere."""

from __future__ import annotations

import contextlib
import io
import math
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable
from datetime import timedelta
from types import TracebackType
from typing import Self, TextIO

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from monarch_titan.control import events
from monarch_titan.monitor.event_messages import RunNote
from monarch_titan.monitor.formats import duration, first_line, loss_at, loss_text
from monarch_titan.monitor.repeated_failures import countdown
from monarch_titan.monitor.replica_summary import ReplicaStatus, ReplicaSummary
from monarch_titan.monitor.saved_checkpoints import SavedCheckpoint
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.runtime.file_io import lossy
from monarch_titan.runtime.plurals import plural

# Only the terminal's own named colours, so that every line is readable on light and on dark.
NOTE_STYLES = {"bad": "red", "warning": "yellow", "good": "green", "info": ""}
STATE_STYLES = {
    ReplicaStatus.STARTING: "cyan",
    ReplicaStatus.TRAINING: "green",
    ReplicaStatus.HEALING: "yellow",
    ReplicaStatus.BEHIND: "yellow",
    ReplicaStatus.WAITING: "cyan",
    ReplicaStatus.READY: "green",
    ReplicaStatus.FINISHED: "green",
    ReplicaStatus.RESPAWNING: "red",
    ReplicaStatus.REALLOCATING: "red",
    ReplicaStatus.STOPPED: "yellow",
    ReplicaStatus.LOST: "bold red",
    ReplicaStatus.LEFT: "",
}

REFRESHES_PER_SECOND = 4

PAST_NOTES = 10

MAX_SILENCE_SECONDS = 30
"""Time without a plain line after which a step is printed, so that a long window does not look like a hang."""

USAGE_SECONDS = 600
"""Interval between the plain lines about hosts and GPU hours."""

MAX_HOST_LINES = 3
"""Bad or down hosts in the live view."""

FRAME_LINES = 7
"""Lines of the live view other than the replica rows."""


def terminal(descriptor: int = 1) -> TextIO:
    """Open a duplicate of an output descriptor, which later redirections do not affect."""
    # Use Python's encoding for this terminal rather than the locale's, which UTF-8 mode overrides.
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    return lossy(os.dup(descriptor), closes=True, encoding=encoding)


def messages() -> contextlib.AbstractContextManager[TextIO]:
    """Open a stream to the current ``sys.stderr``, which may be a notebook cell, unaffected by later redirections."""
    if sys.stderr is not None and sys.stderr is sys.__stderr__:
        return terminal(2)
    return contextlib.nullcontext(sys.stderr or io.StringIO())


@contextlib.contextmanager
def shown(console: Console, print_end: Callable[[Console, RunSummary], None]) -> Generator[TerminalView]:
    """Provide a view for a run. If the run starts, call ``print_end`` afterwards, whatever its outcome."""
    view = TerminalView(console)
    try:
        with view:
            yield view
    finally:
        if view.summary.started is not None:
            print_end(console, view.summary)


class TerminalView:
    """Shows each event it is called with; use as a context manager around the run.

    On a terminal, a table is redrawn in place and the sentences of ``RunNote`` stay above it; elsewhere, or with
    ``plain=True``, every note, outer step and checkpoint is one line without escape codes, flushed at once and never
    wrapped. ``summary`` holds the state of the run, for a report afterwards. Events may come from one thread only.

    Other output of the process is not captured and would garble the live view. Redirect it to a file, and give the view
    a console on a duplicate of the terminal's descriptor: ``Console(file=terminal())``.
    """

    def __init__(self, console: Console, *, plain: bool | None = None, clock: Callable[[], float] = time.time) -> None:
        self.summary = RunSummary()
        self._console = console
        self._plain = not console.is_terminal or console.is_dumb_terminal if plain is None else plain
        self._clock = clock
        self._lock = threading.Lock()
        self._notes_shown = 0
        self._stepped = False
        """Whether the first step has been printed."""
        self._last_line_seconds = 0.0
        self._last_usage_seconds = 0.0
        self._windows: dict[int, int] = {}
        self._checkpoint: SavedCheckpoint | None = None
        """The newest checkpoint before the current event."""
        self._live = Live(
            console=console,
            get_renderable=self._frame,
            refresh_per_second=REFRESHES_PER_SECOND,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )

    def __enter__(self) -> Self:
        if not self._plain:
            self._live.start(refresh=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._live.stop()

    def __call__(self, event: events.Event) -> None:
        """Show one event and the notes that it produced."""
        if self.summary.started is None and isinstance(event, events.RunFinished):  # it had finished before
            return
        # The lock keeps the refresh thread from seeing half an event. It is not held while printing, because
        # printing waits for the refresh thread.
        with self._lock:
            self._checkpoint = self.summary.checkpoints.newest
            self.summary(event)
            if isinstance(event, events.RunStarted):
                self._notes_shown = 0
                self._windows.clear()
                self._stepped = False
                self._last_usage_seconds = self.summary.elapsed
            notes = self.summary.notes[self._notes_shown :]
            self._notes_shown += len(notes)
        if not self._plain:
            for note in notes:
                self._console.print(note_line(note))
            return
        lines = [note.text for note in notes]
        if (line := self._progress(event)) is not None:
            index = 0 if isinstance(event, events.RunStarted | events.ReplicaStarted) else len(lines)
            lines.insert(index, line)
        if self.summary.elapsed >= self._last_usage_seconds + USAGE_SECONDS and self.summary.finished is None:
            self._last_usage_seconds = self.summary.elapsed
            lines += [line.plain for line in _usage(self.summary, event.time)]
        for text in lines:
            self._last_line_seconds = self.summary.seconds_at(event.time)
            self._console.out(f"{stamp(event.time)} {text}", highlight=False)

    def catch_up(self, past: Iterable[events.Event]) -> None:
        """Apply past events and show their most recent notes."""
        for event in past:
            self.summary(event)
        self._notes_shown = len(self.summary.notes)
        for note in self.summary.notes[-PAST_NOTES:]:
            self._console.print(note_line(note))

    def _progress(self, event: events.Event) -> str | None:
        """Return the plain progress line for an event: one per replica and outer step, or after a silence."""
        match event:
            case events.RunStarted():
                return f"{headline(self.summary)}, {event.steps} steps, files in {event.dump_folder}"
            case events.ReplicaStarted():
                again = f" again, attempt {event.attempt + 1}" if event.attempt else ""
                return f"replica {event.replica} started{again}"
            case events.SpareReady():
                return f"spare {event.spare} is ready"
            case events.CheckpointSaved() if self.summary.checkpoints.newest is not self._checkpoint:
                return str(self.summary.checkpoints.newest)
            case events.Validation():
                return f"replica {event.replica} step {event.step}, validation loss {loss_text(event.loss)}"
            case events.Metrics() if event.step % self.summary.sync_steps == 0:
                values = ", ".join(f"{name} {value:.4g}" for name, value in event.values.items())
                return f"replica {event.replica} step {event.step}, {values}"
            case events.OuterStep(committed=True) if self.summary.method != "none":
                peers = plural(event.participants, "replica")
                outer = f"outer step {event.outer_step} with {peers} in {event.seconds:.2f} s"
                outer += f", {plural(event.steps_cut, 'step')} early" if event.steps_cut else ""
                went_back = self.summary.replicas[event.replica].went_back
                outer += f", back to step {event.step}" if went_back else ""
                return f"{self._position(event.replica, event.step + went_back)}, {outer}"
            case events.Step() if not self._stepped:
                self._stepped = True  # otherwise there would be no output for the whole first window
                return self._position(event.replica, event.step)
            case events.Step() if self.summary.seconds_at(event.time) > self._last_line_seconds + MAX_SILENCE_SECONDS:
                return self._position(event.replica, event.step)
            case events.Step() if self.summary.method == "none":
                # Without outer steps, print at the same rate: every sync_steps steps.
                before = self._windows.get(event.replica)
                now = event.step // self.summary.sync_steps
                self._windows[event.replica] = now
                return self._position(event.replica, event.step) if now != before else None
        return None

    def _position(self, number: int, step: int) -> str:
        replica = self.summary.replicas[number]
        loss = "" if replica.loss is None else f", {loss_at(replica.loss_step, replica.loss, step)}"
        rate = "" if replica.tokens_per_second is None else f", {replica.tokens_per_second:,.0f} tokens/s"
        return f"replica {number} step {step}/{self.summary.steps}{loss}{rate}"

    def _frame(self) -> RenderableType:
        with self._lock:
            return frame(self.summary, now=self._clock(), height=self._console.height)


def frame(summary: RunSummary, *, now: float, height: int) -> RenderableType:
    """Render the live view: the headline, one row per replica and the progress bar.

    Uses at most ``height`` lines. If not all replicas fit, replicas that are not training come first.
    """
    if summary.started is None:
        return Text("starting ...\n")
    validation = [Text(summary.validation)] if summary.validation else []
    # In the frame, because a line above it for each checkpoint would scroll the failures away.
    newest = summary.checkpoints.newest
    saved = [Text(str(newest), no_wrap=True, overflow="ellipsis")] if newest and newest.cost else []
    room = height - FRAME_LINES - len(summary.spares) - len(validation) - len(saved)
    usage = _usage(summary, now)[: max(0, room - 1)]
    rows = max(1, room - len(usage))
    # Stable, so that replicas keep their order within both halves.
    replicas = sorted(summary.replicas.values(), key=lambda replica: replica.replica)
    if len(replicas) > rows:
        replicas.sort(key=lambda replica: replica.state is ReplicaStatus.TRAINING)
    hidden = Counter(replica.state.value for replica in replicas[rows:])
    more = [Text("and " + ", ".join(f"{count} more {state}" for state, count in hidden.items()))] if hidden else []
    return Group(
        Text.assemble((headline(summary), "bold"), f", {summary.started.dump_folder}"),
        _table(replicas[:rows], summary, now),
        *more,
        *validation,
        *saved,
        *usage,
        _progress(summary, now),
        # Room for the echo of ^C. After a full line it would wrap, and the frame would leave a stale line behind.
        Text(),
    )


def _usage(summary: RunSummary, now: float) -> list[Text]:
    """Return the lines about an outage, repeated failures, the GPU hours and the hosts, the most important first."""
    lines = [(summary.all_hours(now).line, ""), (summary.hosts.headline, "")]
    if not summary.finished:
        lines[:0] = [(countdown(event, now), "red") for event in list(summary.repeats.values())[-MAX_HOST_LINES:]]
    if (outage := summary.outage) is not None:
        lasted = f"{duration(now - outage.time)} of at most {duration(outage.limit_seconds)}"
        lines.insert(0, (f"Outage for {lasted}: {first_line(outage.reason)}", "red"))
    unusable = [host for host in summary.hosts.troubled() if host.is_unusable]
    lines += [(f"  {host}", "red") for host in unusable[:MAX_HOST_LINES]]
    if len(unusable) > MAX_HOST_LINES:
        lines.append((f"  and {len(unusable) - MAX_HOST_LINES:,} more in monarch-titan report", ""))
    return [Text(text, style=style, no_wrap=True, overflow="ellipsis") for text, style in lines if text]


def _table(replicas: list[ReplicaSummary], summary: RunSummary, now: float) -> Table:
    # Fixed widths: columns that move with every number are hard to read.
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    table.add_column("replica", justify="right", no_wrap=True)
    table.add_column("state", min_width=len(ReplicaStatus.WAITING.value), no_wrap=True)
    for name, width in {"step": 6, "loss": 8, "tokens/s": 9, "outer steps": 11, "attempts": 8}.items():
        table.add_column(name, justify="right", min_width=width, no_wrap=True)
    speeds = summary.speeds(now)
    for replica in replicas:
        loss = replica.loss
        table.add_row(
            str(replica.replica),
            Text(replica.state.value, style=STATE_STYLES[replica.state]),
            str(replica.step),
            Text("-") if loss is None else Text(loss_text(loss), style="" if math.isfinite(loss) else "bold red"),
            _rate(speeds.get(replica.replica)),
            str(replica.outer_steps),
            str(replica.attempts),
        )
    for number, state in sorted(summary.spares.items()):
        table.add_row(f"spare {number}", Text(state.value, style=STATE_STYLES[state]))
    if len(summary.replicas) > 1:
        # The loss is the mean at the newest step that all have reported. The tokens are a sum.
        step, loss = (mean[0], loss_text(mean[1])) if (mean := summary.mean_loss) else ("-", "-")
        table.add_row("all", "", str(step), loss, _rate(summary.speed(now)), str(summary.outer_steps))
    return table


def _rate(tokens_per_second: float | None) -> str:
    return "-" if tokens_per_second is None else f"{tokens_per_second:,.0f}"


def _progress(summary: RunSummary, now: float) -> Table:
    remaining = summary.remaining_seconds(now)
    total = max(1, summary.steps)
    bar = ProgressBar(total, summary.step, style="dim", complete_style="cyan", finished_style="green")
    line = Table.grid(padding=(0, 2, 0, 0), expand=True)
    for ratio in (None, 1, None, None, None):
        line.add_column(ratio=ratio, no_wrap=True)
    line.add_row(
        f"step {summary.step:{len(str(summary.steps))}}/{summary.steps}",
        bar,
        clock_text(summary.seconds_at(now)),
        ""
        if remaining is None
        else f"{summary.remaining_qualifier} {clock_text(remaining)} left".removeprefix("about "),
        "" if summary.participants is None else f"last quorum {summary.participants} of {summary.planned_replicas}",
    )
    return line


def note_line(note: RunNote) -> Table:
    """Render a note with its time. Long text wraps with a hanging indent."""
    line = Table.grid(padding=(0, 1, 0, 0))
    line.add_column(no_wrap=True)
    line.add_column(overflow="fold")
    line.add_row(Text(stamp(note.time)), Text(note.text, style=NOTE_STYLES[note.kind]))
    return line


def headline(run: RunSummary) -> str:
    """Describe a run that has started: ``3 replicas x 2 ranks, diloco every 20 steps, cpu``."""
    started = run.started
    assert started is not None
    text = f"{plural(run.planned_replicas, 'replica')} x {plural(started.ranks_per_replica, 'rank')}"
    if started.spares:
        text += f", {plural(started.spares, 'spare')}"
    if started.method != "none":
        text += f", {started.method} every {started.sync_steps} steps"
    elif run.planned_replicas > 1:
        text += ", gradients averaged every step"
    return f"{text}, {started.device}"


def stamp(moment: float) -> str:
    """Format seconds since the epoch as a line prefix, in this host's time zone: ``[Mar 05 14:07:09]``."""
    return time.strftime("[%b %d %H:%M:%S]", time.localtime(moment))


def clock_text(seconds: float) -> str:
    """Hours, minutes and seconds: ``0:01:12``."""
    return str(timedelta(seconds=int(seconds)))
