"""Reads files that another host may have written. "I cannot see it" must not become "it is not there".

A client of NFS remembers for up to a minute which names a folder has, and which it lacks. Opening the folder makes it
ask the server again, so these functions do that first. A file is absent only if that fresh lookup says so. Any other
error is retried, and then raised as ``UnreadablePath``.

Some file systems keep their caches whatever is opened. If a writer has announced a file, ``wait_for`` outlasts those.
"""

from __future__ import annotations

import contextlib
import contextvars
import os
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import TypeVar

from monarch_titan.runtime.timeouts import READ_RETRY_SECONDS, VISIBLE_SECONDS

T = TypeVar("T")

ABSENT = (FileNotFoundError, NotADirectoryError)

POLL_SECONDS = 0.25

_retries = contextvars.ContextVar("retries", default=True)


class UnreadablePath(OSError):
    """The file system does not tell what a file or a folder holds, or whether it exists."""

    def __str__(self) -> str:
        return f"{self.filename} cannot be accessed: {self.strerror}"


def refresh(folder: Path) -> None:
    """Make this host forget what it knows about a folder and its names. The read that follows reports any error."""
    folder = folder.absolute()
    if not _open(folder.parent):  # the folder itself may be new, or another one under the same name
        refresh(folder.parent)
    _open(folder)


def refresh_from_root(folder: Path) -> None:
    """Refresh a folder and all above it, as a process does at its start: a user may have replaced any of them."""
    for each in (*reversed(folder.absolute().parents), folder):
        _open(each)


def _open(path: Path) -> bool:
    """Open and close a path. Returns False if this host takes it for absent."""
    try:
        os.close(os.open(path, os.O_RDONLY))
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True


def refresh_content(path: Path) -> None:
    """Make this host see what others have appended to a file that it holds open."""
    _open(path)


@contextlib.contextmanager
def without_retries() -> Generator[None]:
    """Let this thread's reads fail at once, because it polls anyway, or because training may be waiting."""
    token = _retries.set(False)
    try:
        yield
    finally:
        _retries.reset(token)


def read(path: Path, reader: Callable[[Path], T]) -> T | None:
    """Return ``reader(path)``, or None if the path is absent. Raises UnreadablePath."""
    try:
        return require(path, reader)
    except ABSENT:
        return None


def require(path: Path, reader: Callable[[Path], T]) -> T:
    """Return ``reader(path)``. Raises UnreadablePath, or one of ``ABSENT``."""
    deadline = time.monotonic() + (READ_RETRY_SECONDS if _retries.get() else 0)
    while True:
        refresh(path.parent)
        try:
            return reader(path)
        except (*ABSENT, UnreadablePath):
            raise
        except OSError as error:
            if isinstance(error, PermissionError | IsADirectoryError) or time.monotonic() >= deadline:
                raise UnreadablePath(error.errno, error.strerror or str(error), str(path)) from error
        time.sleep(POLL_SECONDS)


def read_file(path: Path) -> bytes | None:
    """Return a file's content, or None if it is absent. Raises UnreadablePath."""
    return read(path, Path.read_bytes)


def names_in(folder: Path) -> list[str]:
    """Return the sorted names in a folder; none if it is absent. Raises UnreadablePath."""
    return sorted(read(folder, os.listdir) or [])


def exists(path: Path) -> bool:
    """Return whether a file or a folder exists. Raises UnreadablePath."""
    return read(path, os.stat) is not None


def has_size(path: Path, size: int) -> bool | None:
    """Return whether a file has a size, or None if it is absent. Raises UnreadablePath.

    The right size costs one ``stat``, because a large job has hundreds of thousands of files in a step.
    """
    with contextlib.suppress(OSError):
        if path.stat().st_size == size:
            return True
    found = size_of(path)
    return None if found is None else found == size


def size_of(path: Path) -> int | None:
    """Return a file's present size, or None if it is absent. Raises UnreadablePath."""
    return read(path, _size_when_opened)


def _size_when_opened(path: Path) -> int:
    with path.open("rb") as file:
        return os.fstat(file.fileno()).st_size


def wait_for(path: Path, since: float | None = None) -> bool:
    """Wait for a file that its writer has announced, and return whether it has appeared. Raises UnreadablePath.

    Args:
        since: the ``time.monotonic`` of the announcement; by default, now.
    """
    deadline = (time.monotonic() if since is None else since) + VISIBLE_SECONDS
    while not exists(path):
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True
