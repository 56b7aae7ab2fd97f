"""Lets Python set environment variables while Monarch's threads read them.

Before glibc 2.41, ``setenv`` of a new name may free the array in which another thread's ``getenv`` is searching. That
has crashed one of about 150 ranks. Torch, TorchTitan and a user's code all set variables, so no list of names would do.
Instead the environment moves to an array with spare room, which is never freed. A new name takes a free place there,
and ``setenv`` only ever replaces a value, which is safe.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import itertools
import os
import threading
from collections.abc import Generator
from typing import Any

_SPARE_PLACES = 1024


class _Room:
    """Adds a variable to the C library's environment without freeing its array."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.getenv.restype = self._libc.calloc.restype = self._libc.strdup.restype = ctypes.c_void_p
        self._environ = ctypes.c_void_p.in_dll(self._libc, "environ")
        self._places: Any = (ctypes.c_void_p * 0)()
        self._new_lock()
        os.register_at_fork(after_in_child=self._new_lock)

    def _new_lock(self) -> None:
        self._lock = threading.RLock()

    def add(self, name: bytes, value: bytes) -> None:
        with self._lock:
            if not self._libc.getenv(name):
                self._append(name + b"=" + value)

    def _append(self, entry: bytes) -> None:
        array: Any = ctypes.cast(self._environ, ctypes.POINTER(ctypes.c_void_p))
        entries = list(itertools.takewhile(bool, array)) if array else []  # clearenv leaves no array
        # A C library's own setenv takes the environment to another array.
        if self._environ.value != ctypes.addressof(self._places) or len(entries) + 1 >= len(self._places):
            size = len(entries) + _SPARE_PLACES
            address = self._libc.calloc(size, ctypes.sizeof(ctypes.c_void_p))
            self._places = (ctypes.c_void_p * size).from_address(address)
            self._places[: len(entries)] = entries
            self._environ.value = ctypes.addressof(self._places)
        self._places[len(entries) + 1] = None
        self._places[len(entries)] = self._libc.strdup(entry)


@functools.cache
def make_setenv_safe() -> None:
    """Let ``os.environ`` do so for the rest of this process."""
    room = _Room()
    kind: Any = type(os.environ)
    replace_value = kind.__setitem__

    def set_item(self: Any, key: Any, value: Any) -> None:
        name, text = self.encodekey(key), self.encodevalue(value)
        if name and b"=" not in name and b"\0" not in name + text:  # otherwise the original raises
            room.add(name, text)
            self._data.setdefault(name, text)
        replace_value(self, key, value)

    kind.__setitem__ = set_item


@contextlib.contextmanager
def variables_set(variables: dict[str, str]) -> Generator[None]:
    """Set environment variables for a block."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(before)
