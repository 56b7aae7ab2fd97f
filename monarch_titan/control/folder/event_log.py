"""Writes a run's events to its event file and passes them to observers."""

from __future__ import annotations

import dataclasses
import queue
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from monarch_titan.control.events import Event, ObserverFailed, OuterStep, RunFinished, Step, WriteFailed, to_json
from monarch_titan.control.folder.healthy_steps import HealthySteps
from monarch_titan.errors import one_line
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.secret_values import fully_redacted, redacted

EVENTS = "events.jsonl"

KEEPS_UP_SECONDS = 5.0
"""Maximum wait for an observer to catch up at the end of a run."""

QUOTING = ("cause", "reason", "error", "last_lines")
"""The fields of events that may repeat the words of a scheduler or of the user's code."""

MAX_REPEATS = 32
"""If an outer step has more participants than this, its lines omit repeated ``seen_batches``."""


class ObserverWarning(Exception):
    """An observer has handled an event, but has something to tell the user. It receives further events."""


def ends_within_a_line(path: Path) -> bool:
    """Return whether a file's last line is incomplete."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 1))
        return file.read() not in (b"", b"\n")


def _without_secrets(event: Event) -> Event:
    changes: dict[str, Any] = {}
    for name in QUOTING:
        if text := getattr(event, name, None):
            hide = redacted if name == "reason" else fully_redacted  # a reason may have a command to paste
            changes[name] = hide(text) if isinstance(text, str) else [*map(hide, text)]
    return dataclasses.replace(event, **changes) if changes else event


class SeenBatches:
    """Omits repeated ``OuterStep.seen_batches`` from the events of one file, or restores them, in the file's order.

    Each participant sends the same list of all shards, so the file would grow with the square of the replicas.
    """

    def __init__(self) -> None:
        self._outer_step = 0
        self._batches: list[int] = []

    def omit(self, event: Event) -> Event:
        """Return the event to write."""
        if not isinstance(event, OuterStep):
            return event
        if self._may_omit(event) and event.seen_batches == self._batches:
            return dataclasses.replace(event, seen_batches=[])
        self._remember(event)
        return event

    def restore(self, event: Event) -> Event:
        """Return an event of the file as it was sent."""
        if not isinstance(event, OuterStep):
            return event
        if self._may_omit(event) and not event.seen_batches:
            return dataclasses.replace(event, seen_batches=self._batches)
        self._remember(event)
        return event

    def _may_omit(self, event: OuterStep) -> bool:
        return event.participants > MAX_REPEATS and event.outer_step == self._outer_step

    def _remember(self, event: OuterStep) -> None:
        self._outer_step = event.outer_step
        self._batches = event.seen_batches


class EventLog:
    """Writes events to ``events.jsonl`` and passes them to observers, in order.

    An observer added with ``react`` is called synchronously on the controller's thread. It may log further events, and
    must not raise or block. An observer added with ``watch`` has its own thread. If it raises or falls behind, it is
    detached and ``ObserverFailed`` is logged; training is unaffected.

    While the disk is full, events are buffered in memory, and each new event retries the write. Step events, which are
    the majority, are dropped once the buffer holds ``KEPT`` bytes.

    Args:
        log_interval: ``metrics.log_freq``, for ``HealthySteps``.
    """

    KEPT = 64 * 2**20

    def __init__(self, path: Path, log_interval: int = 1) -> None:
        self._healthy_steps = HealthySteps(log_interval)
        self._file = shared_files.require(path, lambda path: path.open("ab", buffering=0))
        self._reacting: list[Callable[[Event], None]] = []
        self._watching: list[_Watcher] = []
        # A run that ended on a full disk may have left half a line.
        self._unwritten = bytearray(b"\n" if shared_files.require(path, ends_within_a_line) else b"")
        self._write_failed = False
        self._seen_batches = SeenBatches()

    def __call__(self, event: Event) -> None:
        event = _without_secrets(event)
        write_error = self._write(self._healthy_steps.lines_for(event))
        for watcher in self._watching:
            watcher.events.put(event)
        if not isinstance(event, RunFinished):  # nothing may follow it in the file
            for watcher in list(self._watching):
                self._log_problems(watcher, watcher.error)
        for react in self._reacting:
            react(event)
        if write_error is not None and not self._write_failed:
            self._write_failed = True
            self(WriteFailed(replica=None, step=0, error=write_error))
        self._write_failed = write_error is not None

    def _write(self, lines: list[Event]) -> str | None:
        """Write the buffered events and further ones. Returns the error text if that fails."""
        for event in lines:
            if len(self._unwritten) < self.KEPT or not isinstance(event, Step):
                self._unwritten += (to_json(self._seen_batches.omit(event)) + "\n").encode()
        try:
            while self._unwritten:
                del self._unwritten[: self._file.write(self._unwritten)]
        except OSError as error:
            return error.strerror
        return None

    def react(self, observer: Callable[[Event], None]) -> None:
        """Add a synchronous observer, called after the existing ones."""
        self._reacting.append(observer)

    def watch(self, observer: Callable[[Event], None]) -> None:
        """Add an observer that runs on its own thread."""
        self._watching.append(_Watcher(observer))

    def detach_failed_observers(self) -> None:
        """Detach observers that have failed or fallen behind. Called before the last event of a run."""
        for watcher in list(self._watching):
            self._log_problems(watcher, watcher.wait())

    def _log_problems(self, watcher: _Watcher, error: str) -> None:
        """Log an observer's warnings, and detach it if there is an error."""
        while watcher.warnings:
            self(ObserverFailed(observer=watcher.name, error=watcher.warnings.popleft(), continues=True))
        if error and watcher in self._watching:
            self._watching.remove(watcher)
            watcher.events.put(None)
            self(ObserverFailed(observer=watcher.name, error=error))

    def tell_only(self, observers: Collection[Callable[[Event], None]], event: Event) -> None:
        """Give an event to some observers of ``watch``, and not to the file."""
        for watcher in self._watching:
            if watcher.observer in observers:
                watcher.events.put(event)

    def close(self) -> None:
        """Wait until each observer has handled the last event or timed out, then close the file."""
        for watcher in self._watching:
            watcher.wait()
            watcher.events.put(None)
            for warning in watcher.warnings:  # about the last event
                print(f"monarch-titan: {fully_redacted(warning)}", file=sys.stderr)
        self._write(self._healthy_steps.release())
        self._file.close()


class _Watcher:
    """An observer and its thread."""

    def __init__(self, observer: Callable[[Event], None]) -> None:
        self.events: queue.Queue[Event | None] = queue.Queue()
        """Pending events; None ends the thread."""
        self.name = getattr(observer, "__qualname__", type(observer).__qualname__)
        self.error = ""
        """The observer's exception, in one line."""
        self.warnings: deque[str] = deque()
        self.observer = observer
        threading.Thread(target=self._watch, name=f"observer {self.name}", daemon=True).start()

    def _watch(self) -> None:
        while (event := self.events.get()) is not None:
            if not self.error:
                try:
                    self.observer(event)
                except ObserverWarning as warning:
                    self.warnings.append(str(warning))
                except Exception as error:  # noqa: BLE001 (an observer may raise anything)
                    print(fully_redacted(traceback.format_exc()), end="", file=sys.stderr)
                    self.error = one_line(error)
            self.events.task_done()

    def wait(self) -> str:
        """Wait until the observer has caught up or timed out. Returns the reason to detach it, or an empty string."""
        with self.events.all_tasks_done:
            seen = lambda: not self.events.unfinished_tasks  # noqa: E731
            in_time = self.events.all_tasks_done.wait_for(seen, KEEPS_UP_SECONDS)
            behind = self.events.unfinished_tasks
        return self.error or ("" if in_time else f"it is {behind} events behind")
