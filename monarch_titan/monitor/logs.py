"""A run on another terminal than its own, or on another machine that sees its folder.

What all ranks of a run have printed, in the order of time, each line with who has printed it and at which step.
"""

from __future__ import annotations

import bisect
import contextlib
import heapq
import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from rich.console import Console

from monarch_titan.control import events
from monarch_titan.control.files import COLOURS, Log, older_part
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.report import print_report
from monarch_titan.monitor.terminal import TerminalView

LOOK_SECONDS = 0.25


def follow(run_dir: Path, console: Console, lives: Callable[[], bool]) -> None:
    """Show a run as its own terminal does until it ends, then its report; of one that is over, the report alone.

    Args:
        lives: whether the run goes on.
    """
    view = TerminalView(console)
    with contextlib.closing(EventFile(run_dir / "events.jsonl")) as file:
        view.catch_up(file.new())
        if lives():
            with view:
                while view.summary.finished is None:
                    for event in (new := list(file.new())):
                        view(event)
                    if new:
                        continue
                    if not lives():
                        break  # its controller was killed
                    time.sleep(LOOK_SECONDS)
    print_report(console, view.summary, run_dir)


TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}")
"""As TorchTitan's log has it, in the time zone of its host."""

TELLS_STEP = re.compile(r'"event": "(run_started|resumed|replica_started|step|outer_step)"')


@dataclass(frozen=True, slots=True)
class Line:
    """One of a rank's log."""

    time: float
    """Of itself, or of the last line before it that has one."""
    replica: int
    rank: int
    text: str


def lines(run_dir: Path, chosen: str, goes_on: Callable[[], bool]) -> Iterator[str]:
    """Those of all ranks that are chosen.

    Args:
        chosen: pattern of their logs, such as ``replica_1/rank_*.log``.
        goes_on: whether to wait for more.
    """
    logs: dict[Path, _Log] = {}
    steps = _Steps(run_dir / "events.jsonl")
    while True:
        more = goes_on()  # asked first: what is written last is read, too
        for path in run_dir.glob(chosen):
            if path not in logs:
                logs[path] = _Log(path)
        steps.read()
        for line in heapq.merge(*(log.read() for log in logs.values()), key=lambda line: line.time):
            yield f"replica {line.replica} rank {line.rank} step {steps.at(line)}: {line.text}"
        if not more:
            return
        time.sleep(LOOK_SECONDS)


class _Log:
    """A log that may still be written, from its oldest part on."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = _parts(path)[0].open(encoding="utf-8", errors="replace")
        self._replica, self._rank = (int(name.rpartition("_")[2]) for name in (path.parent.name, path.stem))
        self._time, self._begun = 0.0, ""

    def read(self) -> Iterator[Line]:
        """The lines that are new and whole."""
        while text := self._file.readline() or self._next_part():
            self._begun += text
            if not text.endswith("\n"):
                return
            whole, self._begun = COLOURS.sub("", self._begun).rstrip(), ""
            if stamp := TIME.search(whole):
                self._time = max(self._time, datetime.strptime(stamp[0], "%Y-%m-%d %H:%M:%S,%f").timestamp())
            yield Line(self._time, self._replica, self._rank, whole)

    def _next_part(self) -> str:
        """The first line of the part that follows; empty if there is none yet."""
        own = os.fstat(self._file.fileno())
        try:
            parts = _parts(self._path)
            place = next((place for place, part in enumerate(parts) if os.path.samestat(part.stat(), own)), -1)
            if place == len(parts) - 1:
                return ""
            following = parts[place + 1].open(encoding="utf-8", errors="replace")
        except FileNotFoundError:  # they are being renamed
            return ""
        self._file.close()
        self._file = following
        return self._file.readline()


def _parts(log: Path) -> list[Path]:
    """Those of a log that was begun anew, the oldest first."""
    older = [older_part(log, age) for age in range(Log.OLDER, 0, -1)]
    return [part for part in (*older, log) if part.exists()]


class _Steps:
    """Which step each replica was at when: a process that has just begun at the first one, until it has a state."""

    def __init__(self, path: Path) -> None:
        self._file = path.open(encoding="utf-8")
        self._ended: dict[int, list[tuple[float, int]]] = defaultdict(list)
        self._begun = ""
        self._first = 0
        """Of this run, or of the one that it goes on with."""

    def read(self) -> None:
        """Take in what is new."""
        while text := self._file.readline():
            self._begun += text
            if not text.endswith("\n"):
                return
            whole, self._begun = self._begun, ""
            if not TELLS_STEP.search(whole):
                continue
            match event := events.from_json(whole):
                case events.RunStarted():
                    self._first = 0
                case events.Resumed():
                    self._first = event.step
                case events.ReplicaStarted():
                    self._ended[event.replica].append((event.time, self._first))
                case events.Step() | events.OuterStep(committed=True):
                    self._ended[event.replica].append((event.time, event.step))

    def at(self, line: Line) -> int:
        """The last step that the rank's replica had ended by then."""
        ended = self._ended[line.replica]
        place = bisect.bisect_right(ended, line.time, key=lambda pair: pair[0])
        return ended[place - 1][1] if place else 0
