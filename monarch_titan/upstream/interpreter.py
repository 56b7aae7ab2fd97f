"""Python's environment, signals and threads, where a user's code expects a process of torchrun."""

from __future__ import annotations

import concurrent.futures.thread
import contextlib
import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from typing import Any

_TIMERS = (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF)


@contextlib.contextmanager
def variables_read_through(read: Callable[[str, str | None, str, object], str | None]) -> Generator[None]:
    """Answer each look-up in ``os.environ`` with ``read(name, value, reading module, default)``. None means unset.

    Python has no hook for this. A copy of the whole environment does not count as a look-up.
    """
    original: Any = type(os.environ)
    listed: dict[str, str] = {}

    class Environment(original):
        def __iter__(self) -> Iterator[str]:
            for name in super().__iter__():
                listed[name] = name
                yield name

        def __getitem__(self, name: str) -> str:
            if listed.get(name) is name:
                return super().__getitem__(name)
            frame = sys._getframe(1)
            default = frame.f_locals["default"] if frame.f_code.co_qualname == "Mapping.get" else None
            while frame.f_back and frame.f_code.co_qualname in ("Mapping.get", "Mapping.__contains__", "getenv"):
                frame = frame.f_back
            value = None
            with contextlib.suppress(KeyError):
                value = super().__getitem__(name)
            if (value := read(name, value, frame.f_globals.get("__name__", ""), default)) is None:
                raise KeyError(name)
            return value

    os.environ.__class__ = Environment
    try:
        yield
    finally:
        os.environ.__class__ = original


@contextlib.contextmanager
def signal_handlers_skipped(on_skip: Callable[[int], None]) -> Generator[None]:
    """Make ``signal.signal`` skip a handler outside the main thread, where it would raise. Reports each signal once.

    The caller believes in its handler, and may start a timer. So that timer's signal no longer ends the process.
    """
    original = signal.signal
    skipped = set()

    def install(number: int, handler: Any) -> Any:
        if threading.current_thread() is threading.main_thread():
            return original(number, handler)
        if number not in skipped:
            skipped.add(number)
            on_skip(number)
        if number in _TIMERS and signal.getsignal(number) == signal.SIG_DFL:
            libc = ctypes.CDLL(None)
            libc.signal(number, libc.getpid)  # a handler without an effect: other programs would inherit SIG_IGN
        return signal.getsignal(number)

    signal.signal = install  # type: ignore[assignment]
    try:
        yield
    finally:
        signal.signal = original


def forget_thread_pools() -> None:
    """Let a fork of a pool's thread exit with code 0. In Python 3.11 it would try to join itself."""
    concurrent.futures.thread._threads_queues.clear()  # type: ignore[attr-defined]
