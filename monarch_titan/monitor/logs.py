"""Follows a run from any host that sees its folder: the live view, or the logs of all ranks merged by time."""

from __future__ import annotations

import bisect
import contextlib
import heapq
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control import events
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.report import print_report
from monarch_titan.monitor.terminal import TerminalView
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import COLOURS
from monarch_titan.runtime.log_times import LogClock
from monarch_titan.runtime.rotation import OLDER, rotated_path

POLL_SECONDS = 0.25


def follow(run_dir: Path, console: Console, lives: Callable[[], bool | None]) -> None:
    """Show a run's live view until it ends, then its report. A finished run gets only the report.

    Args:
        lives: returns whether the run is still running, or None if that is unknown.
    """
    view = TerminalView(console)
    with contextlib.closing(EventFile(RunFolder(run_dir).events)) as file:
        # Ask before each read. A run writes its last events before it ends, so none of them is missed.
        is_alive = lives()
        view.catch_up(file.new())
        if is_alive:
            with view:
                while view.summary.finished is None:
                    is_alive = lives()
                    for event in (new := list(file.new())):
                        view(event)
                    if new:
                        continue
                    if not is_alive:
                        break  # its controller was killed
                    time.sleep(POLL_SECONDS)
    view.summary.is_alive = is_alive
    print_report(console, view.summary, run_dir)


@dataclass(frozen=True, slots=True)
class LogLine:
    """One line of a rank's log."""

    time: float
    """Timestamp of the line, or of the last earlier line that has one."""
    replica: int
    rank: int
    text: str


def lines(run_dir: Path, pattern: str, keep_following: Callable[[], bool]) -> Iterator[str]:
    """Yield log lines in time order, each prefixed with its replica, rank and step.

    Args:
        pattern: glob of the logs, such as ``replica_1/rank_*.log``.
        keep_following: returns whether to wait for more lines.
    """
    logs: dict[Path, _Log] = {}
    steps = _Steps()
    with contextlib.closing(EventFile(RunFolder(run_dir).events, merge_steps=False)) as file:
        while True:
            more = keep_following()  # checked before reading, so that the last lines are not missed
            for path in shared_files.require(run_dir, lambda folder: list(folder.glob(pattern))):
                if path not in logs:
                    logs[path] = _Log(path)
            for event in file.new():
                steps(event)
            for line in heapq.merge(*(log.read() for log in logs.values()), key=lambda line: line.time):
                yield f"replica {line.replica} rank {line.rank} step {steps.at(line)}: {line.text}"
            if not more:
                return
            time.sleep(POLL_SECONDS)


class _Log:
    """Reads a growing log, starting at its oldest rotated file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = shared_files.require(
            path, lambda log: _rotated_files(log)[0].open(encoding="utf-8", errors="replace")
        )
        self._replica, self._rank = (int(name.rpartition("_")[2]) for name in (path.parent.name, path.stem))
        self._clock = LogClock()
        self._partial_line = ""

    def read(self) -> Iterator[LogLine]:
        """Yield the complete lines written since the last call."""
        shared_files.refresh(self._path.parent)
        shared_files.refresh_content(self._path)
        while text := self._file.readline() or self._next_file():
            self._partial_line += text
            if not text.endswith("\n"):
                return
            line = COLOURS.sub("", self._partial_line).rstrip()
            self._partial_line = ""
            yield LogLine(self._clock.read(line), self._replica, self._rank, line)

    def _next_file(self) -> str:
        """Switch to the next newer file and return its first line; empty if there is none yet."""
        current = os.fstat(self._file.fileno())
        try:
            files = _rotated_files(self._path)
            index = next((index for index, file in enumerate(files) if os.path.samestat(file.stat(), current)), -1)
            if index == len(files) - 1:
                return ""
            following = files[index + 1].open(encoding="utf-8", errors="replace")
        except FileNotFoundError:  # the log is being rotated
            return ""
        self._file.close()
        self._file = following
        return self._file.readline()


def _rotated_files(log: Path) -> list[Path]:
    """Return the files of a rotated log, oldest first."""
    older = [rotated_path(log, age) for age in range(OLDER, 0, -1)]
    return [file for file in (*older, log) if file.exists()]


class _Steps:
    """Maps times to each replica's step. A restarted replica is at the run's initial step until it has healed."""

    def __init__(self) -> None:
        self._ended: dict[int, list[tuple[float, int]]] = defaultdict(list)
        self._first = 0
        """The step that the run started, resumed or restarted from."""

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.RunStarted():
                self._first = 0
            case events.Resumed() | events.Restarted():
                self._first = event.step
            case events.ReplicaStarted():
                self._ended[event.replica].append((event.time, self._first))
            case events.OuterStep(committed=True) if event.merged and (ended := self._ended[event.replica]):
                # The steps without a line have probably taken equal times.
                seconds = max(0.0, event.time - ended[-1][0]) / (1 + event.merged)
                ended += [(event.time - back * seconds, event.step - back) for back in range(event.merged, -1, -1)]
            case events.Step() | events.OuterStep(committed=True):
                self._ended[event.replica].append((event.time, event.step))

    def at(self, line: LogLine) -> int:
        """Return the last step that the replica had completed when the line was written."""
        ended = self._ended[line.replica]
        index = bisect.bisect_right(ended, line.time, key=lambda pair: pair[0])
        return ended[index - 1][1] if index else 0
