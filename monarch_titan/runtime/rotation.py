"""The limit on the size of logs."""

from __future__ import annotations

import contextlib
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

OLDER = 2
"""Number of rotated files to keep. ``rank_0.log.1`` is the most recent."""


def rotated_path(log: Path, age: int) -> Path:
    """Return the path of a log after ``age`` rotations."""
    return log.with_name(f"{log.name}.{age}")


class RotatedLog:
    """Redirects this process's stdout and stderr to a log file, which is rotated at ``max_bytes`` and loses no line."""

    def __init__(self, path: Path, max_bytes: int) -> None:
        self._path = path
        self._max_bytes = max_bytes
        self._rotated: list[_Rotated] = []
        self._open()

    def _open(self) -> None:
        log = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        for stream in (1, 2):
            os.dup2(log, stream)
        os.close(log)

    def rotate_if_large(self) -> None:
        """Rotate the file if it is too large. If renaming fails, the file keeps growing."""
        with contextlib.suppress(OSError):
            if (size := os.fstat(1).st_size) >= self._max_bytes:
                self._rotate(size)
            for file in self._rotated:
                file.limit_growth(self._max_bytes)

    def _rotate(self, size: int) -> None:
        with contextlib.suppress(FileNotFoundError):  # a user has deleted it
            self._path.replace(_free_newest(self._path))
        self._rotated.append(_Rotated(os.dup(1), size, size))
        self._open()
        for deleted in self._rotated[:-OLDER]:
            if not deleted.has_grown:
                self._rotated.remove(deleted)
                os.close(deleted.descriptor)
        for file in self._rotated:
            file.has_grown = False


@dataclass(slots=True)
class _Rotated:
    """A rotated file. The children that have inherited it, such as dataloader workers, keep writing to it."""

    descriptor: int
    rotated_size: int
    last_size: int
    has_grown: bool = False
    """Whether it has grown since the last rotation of the log."""

    def limit_growth(self, max_bytes: int) -> None:
        size = os.fstat(self.descriptor).st_size
        self.has_grown = self.has_grown or size != self.last_size
        self.last_size = size
        if size > self.rotated_size + max_bytes:
            os.ftruncate(self.descriptor, self.rotated_size)


def rotate_shared(log: Path, max_bytes: int) -> None:
    """Rotate a log to which other processes append, if it is too large.

    They cannot open a new file, so this one is copied and emptied. A line that arrives in between is lost.
    """
    with contextlib.suppress(OSError):
        if log.stat().st_size >= max_bytes:
            shutil.copyfile(log, _free_newest(log))
            os.truncate(log, 0)


def _free_newest(log: Path) -> Path:
    """Give each rotated file of a log the next older name, and return the path for the newest."""
    for age in range(OLDER, 1, -1):
        with contextlib.suppress(FileNotFoundError):
            rotated_path(log, age - 1).replace(rotated_path(log, age))
    return rotated_path(log, 1)
