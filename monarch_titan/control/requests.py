"""How a command reaches a run that goes on: a lock says that it lives, and two files carry question and answer.

Files, because the command may be given on another machine that shares the folder.

Signals that end a run: the first lets it save, the next stops it.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import logging
import os
import signal
import time
import uuid
from collections.abc import Awaitable, Callable, Generator
from pathlib import Path
from typing import Any

from monarch_titan.control.files import write_whole

logger = logging.getLogger(__name__)

LOCK = "run.lock"

# How often a run looks for a question.
POLL_SECONDS = 1.0

# How long to wait for the answer.
ANSWER_SECONDS = 15.0


class Refused(ValueError):
    """What was asked for cannot be done; the message says why."""


class InUse(Exception):
    """Another run writes in the folder; the message says which."""


@contextlib.contextmanager
def occupied(folder: Path) -> Generator[None]:
    """Have the folder be known to be a living run's. Raises InUse when it is another's."""
    lock = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise InUse(f"process {os.read(lock, 20).decode() or 'unknown'}") from None
        except OSError as error:  # some network file systems have no locks
            logger.warning("%s cannot be locked (%s): no other run may write there", folder, error.strerror)
        os.ftruncate(lock, 0)
        os.pwrite(lock, str(os.getpid()).encode(), 0)
        yield
    finally:
        os.close(lock)  # gives the lock up, as the process's end does


def lives(folder: Path) -> bool:
    """Whether a run occupies the folder."""
    try:
        lock = os.open(folder / LOCK, os.O_RDWR)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return False
    except OSError:  # another's, or nobody can tell: a run that is over answers nothing
        return True
    finally:
        os.close(lock)


def ask(folder: Path, question: dict[str, object]) -> str:
    """Ask something of the run in the folder; what it answers. Raises Refused."""
    if not (folder / "events.jsonl").is_file():
        raise Refused(f"{folder} must be the dump_folder of a run.")
    if not lives(folder):
        raise Refused(f"the run in {folder} is over.")
    request = folder / f"ask-{uuid.uuid4().hex}.request"
    answer = request.with_suffix(".answer")
    write_whole(request, json.dumps(question))
    deadline = time.monotonic() + ANSWER_SECONDS
    try:
        while not answer.exists():
            if not lives(folder):
                raise Refused(f"the run in {folder} has just ended.")
            if time.monotonic() > deadline:
                raise Refused(f"the run in {folder} gave no answer within {ANSWER_SECONDS:g} s.")
            time.sleep(0.05)
        said = json.loads(answer.read_text(encoding="utf-8"))
    finally:
        request.unlink(missing_ok=True)
        answer.unlink(missing_ok=True)
    if "refused" in said:
        raise Refused(said["refused"])
    return said["answer"]


async def serve(folder: Path, obey: Callable[[dict[str, Any]], str]) -> None:
    """Answer what is asked in the folder, from now on; never returns.

    Args:
        obey: does what is asked and says so in a line; raises Refused.
    """
    for stale in folder.glob("ask-*"):
        with contextlib.suppress(OSError):
            stale.unlink()
    while True:
        with contextlib.suppress(OSError):  # the folder may be out of reach for a while
            for request in sorted(folder.glob("ask-*.request")):
                # Whoever asked has given up, or it is not for us to read.
                with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
                    _answer(request, obey)
        await asyncio.sleep(POLL_SECONDS)


def _answer(request: Path, obey: Callable[[dict[str, Any]], str]) -> None:
    question = json.loads(request.read_text(encoding="utf-8"))
    request.unlink()
    try:
        kind, said = "answer", obey(question)
    except Refused as refused:
        kind, said = "refused", str(refused)
    write_whole(request.with_suffix(".answer"), json.dumps({kind: said}))


class Interrupted(KeyboardInterrupt):
    """The user or the system asked the run to stop; ``signal`` says how."""

    def __init__(self, number: signal.Signals) -> None:
        super().__init__(number.name)
        self.signal = number


async def interruptible(run: Awaitable[None], end: Callable[[signal.Signals], bool]) -> None:
    """Await the run; raises Interrupted once it has ended because of a signal.

    Args:
        end: has the run end by itself, and says whether it can. Where it cannot, and when another signal comes, it is
            cancelled.
    """
    loop, task = asyncio.get_running_loop(), asyncio.ensure_future(run)
    received: list[signal.Signals] = []

    def stop(number: signal.Signals) -> None:
        received.append(number)
        if len(received) > 1 or not end(number):
            task.cancel()

    before = {number: signal.getsignal(number) for number in (signal.SIGINT, *_terminations())}
    for number in before:
        loop.add_signal_handler(number, stop, number)
    try:
        await task
    except asyncio.CancelledError:
        if not received:
            raise
    finally:
        for number, handler in before.items():
            loop.remove_signal_handler(number)
            signal.signal(number, handler)  # the loop leaves the system's, which would end the run without a word
    if received:
        raise Interrupted(received[0])


@contextlib.contextmanager
def terminable() -> Generator[None]:
    """Make SIGTERM and SIGHUP an Interrupted, as Python makes SIGINT a KeyboardInterrupt, also before the loop takes
    over."""

    def interrupt(number: int, _: object) -> None:
        raise Interrupted(signal.Signals(number))

    before = {number: signal.signal(number, interrupt) for number in _terminations()}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _terminations() -> list[signal.Signals]:
    """Signals that end a run from outside; that its terminal was closed is none with nohup."""
    ignored = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGTERM] if ignored else [signal.SIGTERM, signal.SIGHUP]
