"""Lets Python set environment variables while Monarch's threads read them.

Before glibc 2.41, ``setenv`` of a new name may free the array in which another thread's ``getenv`` is searching. That
has crashed one of about 150 ranks. Torch, TorchTitan and a user's code all set variables, so no list of names would do.
Instead the environment moves to an array with spare room, which is never freed. A new name takes a free place there,
and ``setenv`` only ever replaces a value, which is safe.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import threading
from collections.abc import Callable
from typing import Any

_SPARE_PLACES = 1024


class _SafePutenv:
    """Stands in for ``os.putenv``, through which ``os.environ`` writes."""

    def __init__(self, putenv: Callable[[Any, Any], None]) -> None:
        self._putenv = putenv
        self._libc = ctypes.CDLL(None)
        self._libc.getenv.restype = self._libc.calloc.restype = self._libc.strdup.restype = ctypes.c_void_p
        self._environ = ctypes.c_void_p.in_dll(self._libc, "environ")
        self._places: Any = (ctypes.c_void_p * 0)()
        self._new_lock()
        os.register_at_fork(after_in_child=self._new_lock)

    def _new_lock(self) -> None:
        self._lock = threading.RLock()

    def __call__(self, name: Any, value: Any) -> None:
        key, text = os.fsencode(name), os.fsencode(value)
        is_valid = key and b"=" not in key and b"\0" not in key + text  # otherwise putenv raises
        with self._lock:
            if is_valid and not self._libc.getenv(key):
                self._append(key + b"=" + text)
                os.environb._data[key] = text  # type: ignore[attr-defined]
            self._putenv(name, value)

    def _append(self, entry: bytes) -> None:
        entries = list(itertools.takewhile(bool, ctypes.cast(self._environ, ctypes.POINTER(ctypes.c_void_p))))
        # A C library's own setenv takes the environment to another array.
        if self._environ.value != ctypes.addressof(self._places) or len(entries) + 1 >= len(self._places):
            size = len(entries) + _SPARE_PLACES
            address = self._libc.calloc(size, ctypes.sizeof(ctypes.c_void_p))
            self._places = (ctypes.c_void_p * size).from_address(address)
            self._places[: len(entries)] = entries
            self._environ.value = ctypes.addressof(self._places)
        self._places[len(entries) + 1] = None
        self._places[len(entries)] = self._libc.strdup(entry)


def make_setenv_safe() -> None:
    """Do so for the rest of this process."""
    if not isinstance(os.putenv, _SafePutenv):
        os.putenv = _SafePutenv(os.putenv)  # type: ignore[assignment]
