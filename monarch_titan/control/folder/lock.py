"""The file ``run.lock``: its locks, and its text, which names the controller and says whether that has ended.

A held lock proves that a run is alive. A free one proves nothing, because some file systems keep locks to one host.

With Lustre's ``localflock``, a second start is therefore refused only while the first controller answers. With NFS's
``nocto``, locks must work between hosts, saves may take a minute longer, and requests can miss their time limits.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import socket
import struct
from pathlib import Path
from typing import BinaryIO

import psutil

from monarch_titan.runtime import shared_files

LOCK = "run.lock"

ENDED = ", ended"

HOLDER = re.compile(r"(\d+) on (\S*)")
"""The text while a controller runs."""

F_OFD_GETLK = 36
F_OFD_SETLK = 37
"""Linux's record locks that belong to an open file, as ``flock`` does. Not every build of Python names them."""

WHOLE_FILE = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


def acquire(lock: int) -> None:
    """Lock the open file. Raises BlockingIOError if another run has it, and OSError if there are no locks.

    It takes a record lock where the file system has those, because GPFS shares no other kind between hosts.
    """
    try:
        fcntl.fcntl(lock, F_OFD_SETLK, WHOLE_FILE)
    except (BlockingIOError, PermissionError):
        raise BlockingIOError from None
    except OSError:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _has_flock(lock: int) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(lock, fcntl.LOCK_UN)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def is_held(folder: Path) -> bool:
    """Return whether this host sees a lock of a run. Raises UnreadablePath."""

    def test(path: Path) -> bool:
        with path.open("rb") as file:  # enough to test locks, and allowed to a colleague
            return _has_record_lock(file) or _has_flock(file.fileno())

    return bool(shared_files.read(folder / LOCK, test))


def _has_record_lock(file: BinaryIO) -> bool:
    with contextlib.suppress(OSError):
        return struct.unpack_from("h", fcntl.fcntl(file, F_OFD_GETLK, WHOLE_FILE))[0] != fcntl.F_UNLCK
    return False


def own_text() -> str:
    """Return the text that names this process."""
    return f"{os.getpid()} on {socket.gethostname()}"


def write_text(lock: int, text: str) -> None:
    """Replace the text in place, because the locks belong to the file. Raises OSError."""
    os.pwrite(lock, text.encode(), 0)
    os.ftruncate(lock, len(text.encode()))
    with contextlib.suppress(OSError):
        os.fsync(lock)  # other hosts see only what has reached the server


def read_text(folder: Path) -> str:
    """Return the text; empty if no run has started in the folder. Raises UnreadablePath."""
    return (shared_files.read_file(folder / LOCK) or b"").decode(errors="replace").strip()


def holder(folder: Path) -> str:
    """Return the words for the folder's last controller. Raises UnreadablePath."""
    text = read_text(folder).removesuffix(ENDED)
    return f"process {text}" if HOLDER.fullmatch(text) else f"process {text or 'unknown'} on the host that started it"


def has_ended(folder: Path) -> bool:
    """Return whether the last controller has certainly ended, given that its lock is free. Raises UnreadablePath."""
    text = read_text(folder)
    if not text or text.endswith(ENDED):
        return True
    match = HOLDER.fullmatch(text)
    return match is not None and match[2] == socket.gethostname() and _has_exited(int(match[1]))


def _has_exited(pid: int) -> bool:
    """Return whether a process has exited. Its parent may not have waited for it yet."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
