"""The signals that mean "save and stop", which all processes of a host have to outlast to save a checkpoint.

Schedulers and systemd signal every process, in any order. Only the *owner* of the processes, the controller or a host
agent, acts on such a signal, and it announces it with a file. Any other process that gets one waits briefly for that
file. If none appears, the signal was meant for this process alone, and ends it.

The processes use a handler, because the programs that they start would inherit a blocked or ignored signal.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Generator
from pathlib import Path

from monarch_titan.runtime.timeouts import SIGTERM_SPREAD_SECONDS

NOTICES = (signal.SIGHUP, signal.SIGUSR1)
"""Signals of a closed terminal and of a scheduler's warning. They come in any number, also before or after SIGTERM."""

ALL = (signal.SIGTERM, *NOTICES)

ANNOUNCEMENT = "MONARCH_TITAN_SIGTERM_FILE"
"""Environment variable with the path of the file that exists once the owner has had one of the signals."""

POLL_SECONDS = 0.05


def handled() -> list[signal.Signals]:
    """Return the signals for which this process needs a handler. An ignored notice stays ignored, as under nohup."""
    return [signal.SIGTERM, *(number for number in NOTICES if signal.getsignal(number) != signal.SIG_IGN)]


@contextlib.contextmanager
def owning(folder: str) -> Generator[None]:
    """Be the owner of the processes that are started in this block. ``folder`` is local and private to this process."""
    path = os.environ[ANNOUNCEMENT] = os.path.join(folder, "sigterm")
    try:
        yield
    finally:
        del os.environ[ANNOUNCEMENT]
        Path(path).unlink(missing_ok=True)


def announce() -> None:
    """In the owner: let its processes outlast the signals from now on."""
    if path := os.environ.get(ANNOUNCEMENT):
        with contextlib.suppress(OSError):  # on a full disk they die, and the run reports that
            Path(path).touch()


def defer_to_owner() -> None:
    """Let this process outlast a signal that its owner gets too. Call it on the main thread. Forks are not covered."""
    for number in handled():
        signal.signal(number, _die_unless_announced)
        signal.siginterrupt(number, False)
    os.register_at_fork(after_in_child=_restore_default)


def _restore_default() -> None:
    for number in ALL:
        if signal.getsignal(number) is _die_unless_announced:
            signal.signal(number, signal.SIG_DFL)


def _die_unless_announced(number: int, _frame: object) -> None:
    if path := os.environ.get(ANNOUNCEMENT):
        for _ in range(round(SIGTERM_SPREAD_SECONDS / POLL_SECONDS)):  # a suspension counts as one round
            if os.path.exists(path):
                return
            time.sleep(POLL_SECONDS)
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
