"""What a signal does to a run, in the controller.

| the run is | a signal |
|---|---|
| starting | stops it at once, because there is nothing to save |
| training | makes it save and end |
| ending | lets it end, with the upload of its last checkpoint and the release of its hosts |

Only the second of Ctrl-C and SIGTERM stops a run that is ending, and so does any Ctrl-C after training. SIGHUP and
SIGUSR1 never count for that.

Python gives signals only to the main thread, so a run on another thread leaves them to its program.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Generator, Iterable
from contextvars import ContextVar
from pathlib import Path

from monarch_titan.runtime import stop_signals
from monarch_titan.runtime.timeouts import SIGTERM_ECHO_SECONDS


class Interrupted(KeyboardInterrupt):
    """The user or the system asked the run to stop; ``signal`` says how."""

    def __init__(self, number: signal.Signals, reason: str = "") -> None:
        super().__init__(reason or number.name)
        self.signal = number
        self.exit_code = 128 + number


class _Signals:
    """The signals that one run handles, and those that it has had."""

    def __init__(self, *, is_command: bool) -> None:
        self.is_main_thread = threading.current_thread() is threading.main_thread()
        self.handled = stop_signals.handled() if self.is_main_thread else []
        if _has_handler(signal.SIGUSR1) and not is_command:  # the program has its own use for it
            self.handled = [number for number in self.handled if number != signal.SIGUSR1]
        self.with_ctrl_c = [signal.SIGINT, *self.handled] if self.is_main_thread else []
        self.has_begun_training = False
        self.stop: Callable[[signal.Signals], None] | None = None
        """Takes a signal on the event loop, once training has begun."""
        self.first: signal.Signals | None = None
        self._count = 0
        self._last_sigterm = -math.inf

    def note(self, number: signal.Signals) -> bool:
        """Count a signal, and return whether it stops the run even while that is ending."""
        self.first = self.first or number
        if number in stop_signals.ALL:
            stop_signals.announce()
        if number in stop_signals.NOTICES:
            return False
        if number == signal.SIGTERM:
            if time.monotonic() < self._last_sigterm + SIGTERM_ECHO_SECONDS:
                return False
            self._last_sigterm = time.monotonic()
        self._count += 1
        return self._count > 1


_run: ContextVar[_Signals | None] = ContextVar("run", default=None)
"""The signals of this thread's innermost ``terminable`` block."""


@contextlib.contextmanager
def terminable(*, is_command: bool = False) -> Generator[None]:
    """Raise Interrupted for a signal that stops the block at once, like KeyboardInterrupt for Ctrl-C.

    Args:
        is_command: whether this process exists only for the block. It then takes SIGUSR1 from the handler of a user's
            module, and afterwards ignores the notices, so that it still prints its report.
    """
    signals = _Signals(is_command=is_command)
    has_raised = False
    postponed: list[signal.Signals] = []

    def interrupt(number: signal.Signals) -> None:
        nonlocal has_raised
        is_ending = has_raised or signals.has_begun_training  # during the training, ``interruptible`` has the signals
        if signals.note(number) or not is_ending:
            has_raised = True
            raise Interrupted(number)
        postponed.append(number)

    if is_command:
        for number in set(signals.handled).intersection(stop_signals.NOTICES):
            signal.signal(number, lambda *_: None)  # the handler that the block restores
    outer = _run.set(signals)
    try:
        with _handling(signals.handled, interrupt):
            yield
    finally:
        _run.reset(outer)
    if postponed and not (has_raised or is_command):  # a program must not start its next run
        raise Interrupted(postponed[0])


def begin_next_start() -> None:
    """Let a signal stop the run at once again. Raises Interrupted if one has come during the last start."""
    signals = _current()
    signals.has_begun_training = False
    signals.stop = None
    if signals.first is not None:
        raise Interrupted(signals.first)


async def interruptible(run: Awaitable[object], end: Callable[[signal.Signals], bool]) -> None:
    """Await the training or the last upload. Raises Interrupted afterwards if a signal has come.

    Args:
        end: called for the first signal. It requests a clean stop and returns whether that is possible. If not, ``run``
            is cancelled.
    """
    loop = asyncio.get_running_loop()
    task = asyncio.ensure_future(run)
    signals = _current()
    is_after_training = signals.has_begun_training
    first: signal.Signals | None = None

    def stop(number: signal.Signals) -> None:
        nonlocal first
        is_first = first is None
        first = first or number
        at_once = signals.note(number) or (is_after_training and number == signal.SIGINT)
        if at_once or (is_first and not end(number)):
            task.cancel()

    # Not loop.add_signal_handler: its removal installs the default handler, with which a signal kills the process.
    with _handling(signals.with_ctrl_c, lambda number: loop.call_soon_threadsafe(stop, number)):
        signals.has_begun_training = True
        signals.stop = stop
        for number in signals.with_ctrl_c:
            signal.siginterrupt(number, False)  # the threads of libraries may not repeat an interrupted call
        try:
            await task
        except asyncio.CancelledError:
            if first is None:
                raise
    if first is not None:
        raise Interrupted(first)


def terminate() -> None:
    """Act as on SIGTERM. Call it on the run's event loop."""
    signals = _current()
    if signals.is_main_thread or signals.stop is None:
        os.kill(os.getpid(), signal.SIGTERM)
    else:  # the signal would end the whole program
        signals.stop(signal.SIGTERM)


@contextlib.contextmanager
def uninterrupted() -> Generator[None]:
    """Hold back the signals that stop a run until the block has ended."""
    held: list[signal.Signals] = []
    try:
        with _handling(_current().with_ctrl_c, held.append):
            yield
    finally:
        if held:
            signal.raise_signal(held[0])


def _has_handler(number: signal.Signals) -> bool:
    """Ask the kernel, because ``signal.getsignal`` does not know the handlers of ``faulthandler`` or of C code."""
    caught = re.search(rb"^SigCgt:\s*(\w+)", Path("/proc/self/status").read_bytes(), re.MULTILINE)
    if caught is None:  # a sandbox such as gVisor
        return callable(signal.getsignal(number))
    return bool(int(caught[1], 16) & 1 << (number - 1))


def _current() -> _Signals:
    return _run.get() or _Signals(is_command=False)


@contextlib.contextmanager
def _handling(numbers: Iterable[signal.Signals], handle: Callable[[signal.Signals], object]) -> Generator[None]:
    before = {number: signal.signal(number, lambda received, _: handle(signal.Signals(received))) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
