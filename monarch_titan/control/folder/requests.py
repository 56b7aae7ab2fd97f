"""Requests of commands to a running job.

A lock file shows that the run is alive, and two files carry a command's request and answer. Files also work from other
hosts that share the folder.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import logging
import os
import sys
import time
import uuid
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

from monarch_titan.control.folder.event_log import EVENTS
from monarch_titan.released import moved_names
from monarch_titan.runtime.files import write_atomically
from monarch_titan.runtime.timeouts import ANSWER_SECONDS

logger = logging.getLogger(__name__)

__getattr__ = moved_names(__name__)

LOCK = "run.lock"

# Interval at which a run checks for requests.
POLL_SECONDS = 1.0


class Refused(ValueError):
    """A request cannot be carried out; the message says why."""


class InUse(Exception):
    """Another run is using the folder; the message names its process."""


@contextlib.contextmanager
def lock_folder(folder: Path, wait: float = 0) -> Generator[None]:
    """Lock the folder for this run. Raises InUse if another run still holds the lock after ``wait`` seconds."""
    lock = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        try:
            _acquire(lock, folder, wait)
        except BlockingIOError:
            raise InUse(f"process {os.read(lock, 20).decode() or 'unknown'}") from None
        except OSError as error:  # some network file systems have no locks
            logger.warning("%s cannot be locked (%s): make sure that no other run writes there", folder, error.strerror)
        os.ftruncate(lock, 0)
        os.pwrite(lock, str(os.getpid()).encode(), 0)
        yield
    finally:
        os.close(lock)  # releases the lock, as exiting would


def _acquire(lock: int, folder: Path, wait: float) -> None:
    deadline = time.monotonic() + wait
    announced = False
    while True:
        try:
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                raise
        if not announced:
            announced = True
            print(f"waiting up to {wait:g} s for another controller to release {folder / LOCK}", file=sys.stderr)
        time.sleep(POLL_SECONDS)


def is_running(folder: Path) -> bool:
    """Whether a run holds the folder's lock."""
    try:
        lock = os.open(folder / LOCK, os.O_RDONLY)  # enough for a shared lock, and allowed to a colleague
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return False
    except OSError:  # locked, or locks are unsupported: then a request to a finished run times out
        return True
    finally:
        os.close(lock)


def ask(folder: Path, question: dict[str, object]) -> str:
    """Send a request to the run in the folder and return its answer. Raises Refused."""
    if not (folder / EVENTS).is_file():
        raise Refused(f"{folder} must be the dump_folder of a run.")
    if not is_running(folder):
        raise Refused(f"the run in {folder} is over.")
    request = folder / f"ask-{uuid.uuid4().hex}.request"
    answer = request.with_suffix(".answer")
    try:
        write_atomically(request, json.dumps(question))
    except OSError as error:
        raise Refused(f"a request cannot be written to {folder}: {error.strerror}; {_how_to_stop(folder)}.") from error
    deadline = time.monotonic() + ANSWER_SECONDS
    try:
        while not answer.exists():
            if not is_running(folder) and not answer.exists():
                raise Refused(f"the run in {folder} has just ended.")
            if time.monotonic() > deadline:
                silence = f"the run in {folder} gave no answer within {ANSWER_SECONDS:g} s"
                raise Refused(f"{silence}; {_how_to_stop(folder)}.")  # its answer may not fit on the disk
            time.sleep(0.05)
        reply = json.loads(answer.read_text(encoding="utf-8"))
    finally:
        request.unlink(missing_ok=True)
        answer.unlink(missing_ok=True)
    if "refused" in reply:
        raise Refused(reply["refused"])
    return reply["answer"]


def _how_to_stop(folder: Path) -> str:
    pid = ""
    with contextlib.suppress(OSError):
        pid = (folder / LOCK).read_text(encoding="ascii", errors="replace")
    return f"to stop the run, send SIGTERM to its controller, process {pid or 'unknown'} on the host that started it"


async def serve(folder: Path, handle: Callable[[dict[str, Any]], str]) -> None:
    """Answer new requests in the folder. Never returns.

    Args:
        handle: carries out a request and returns a one-line answer, or raises Refused.
    """
    for stale in folder.glob("ask-*"):
        with contextlib.suppress(OSError):
            stale.unlink()
    while True:
        with contextlib.suppress(OSError):  # the folder may be temporarily unreachable
            for request in sorted(folder.glob("ask-*.request")):
                # The request may have been withdrawn, or be unreadable.
                with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
                    _answer(request, handle)
        await asyncio.sleep(POLL_SECONDS)


def _answer(request: Path, handle: Callable[[dict[str, Any]], str]) -> None:
    question = json.loads(request.read_text(encoding="utf-8"))
    request.unlink()
    try:
        kind = "answer"
        reply = handle(question)
    except Refused as refused:
        kind = "refused"
        reply = str(refused)
    write_atomically(request.with_suffix(".answer"), json.dumps({kind: reply}))
