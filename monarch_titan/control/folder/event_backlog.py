"""Events that a dead controller never received: ranks leave them in the run's folder for the next controller."""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import threading
from collections import deque
from pathlib import Path

from monarch_titan.control.events import Event, to_json
from monarch_titan.control.folder.event_log import EVENTS, ends_within_a_line
from monarch_titan.runtime import shared_files

SEEN_BATCHES = re.compile(rb'"seen_batches": \[[^]]*]')
"""The field of a line that may differ between a rank's file and ``events.jsonl``."""

BACKLOG = re.compile(r"[0-9a-f]+\.events")

SYNCHRONOUS = re.compile(rb'\{"time": (?P<time>[\d.]+), "event": "(quorum|outer_step)", "replica": (?P<replica>\d+)')
"""The beginning of the lines that ``HealthySteps`` may have merged."""


class EventBacklog:
    """A rank's events of the last ``seconds``. Monarch does not tell which of them were delivered. Thread-safe."""

    def __init__(self, folder: Path, seconds: float) -> None:
        self._path = folder / "hosts" / f"{secrets.token_hex(8)}.events"
        self._seconds = seconds
        self._events: deque[Event] = deque()
        self._lock = threading.Lock()

    def add(self, event: Event) -> None:
        with self._lock:
            self._events.append(event)
            while self._events[0].time < event.time - self._seconds:
                self._events.popleft()

    def write(self) -> None:
        """Move the events to this rank's file. They are dropped if the disk is full."""
        with self._lock:
            events = self._events
            self._events = deque()
        if events:
            with contextlib.suppress(OSError), self._path.open("a", encoding="utf-8") as file:
                file.writelines(to_json(event) + "\n" for event in events)


def merge_backlogs(folder: Path) -> None:
    """Append the events that ``events.jsonl`` lacks, in order of time, and remove the ranks' files."""
    hosts = folder / "hosts"
    if not (files := [hosts / name for name in shared_files.names_in(hosts) if BACKLOG.fullmatch(name)]):
        return
    log = folder / EVENTS
    times = {}
    with contextlib.suppress(OSError), log.open("a+b") as logged:  # a gap in the history must not prevent a restart
        for line in (line for file in files for line in file.read_bytes().splitlines()):
            with contextlib.suppress(ValueError):  # the rank was killed while writing
                times[line] = json.loads(line)["time"]
        missing = {SEEN_BATCHES.sub(b"", line): line for line in times}
        logged.seek(0)
        merged_until: dict[bytes, float] = {}
        for line in logged:
            missing.pop(SEEN_BATCHES.sub(b"", line.rstrip()), None)
            if b'"merged": ' in line and (found := SYNCHRONOUS.match(line)):
                merged_until[found["replica"]] = float(found["time"])
        missing = {key: line for key, line in missing.items() if not _is_merged(line, merged_until)}
        logged.write(b"\n" if ends_within_a_line(log) else b"")
        logged.writelines(line + b"\n" for line in sorted(missing.values(), key=times.__getitem__))
        logged.flush()
        for file in files:
            file.unlink()


def _is_merged(line: bytes, merged_until: dict[bytes, float]) -> bool:
    """Return whether a line's event is already counted in a merged one, given the time of each replica's last."""
    found = SYNCHRONOUS.match(line)
    return found is not None and float(found["time"]) <= merged_until.get(found["replica"], 0.0)
