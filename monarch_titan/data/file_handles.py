"""Keeps the files that are being read open. On a shared file system, each open asks a server."""

from __future__ import annotations

import os
import weakref
from collections import deque

MOST_OPEN = 256
"""Files that a process keeps open. A mixture may have thousands of sources."""


class _Descriptor:
    """Closes once no thread reads from it."""

    def __init__(self, path: str) -> None:
        self.number = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.number)


class OpenFile:
    """Reads ranges of a file. It is opened again after an error, and after many other files have been opened."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._descriptor: _Descriptor | None = None

    def read(self, offset: int, size: int) -> bytes:
        """Return ``size`` bytes from ``offset`` on, or fewer at the end. Raises OSError."""
        descriptor = self._descriptor or self._open()
        content = b""
        try:
            while len(content) < size and (more := os.pread(descriptor.number, size - len(content), offset)):
                content += more
                offset += len(more)
        except OSError:
            self._descriptor = None
            raise
        return content

    def _open(self) -> _Descriptor:
        descriptor = self._descriptor = _Descriptor(self._path)
        _opened.append(weakref.ref(self))
        if len(_opened) > MOST_OPEN and (oldest := _opened.popleft()()) is not None:
            oldest._descriptor = None
        return descriptor


_opened: deque[weakref.ref[OpenFile]] = deque()
