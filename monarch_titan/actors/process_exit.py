"""Waits: for the end of a process of this host, also one that is not a child, and for Monarch's calls as tasks.

And what a process leaves: the end of its log, and whether it ran out of memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
import socket
import threading
from collections.abc import Awaitable, Generator
from pathlib import Path
from typing import TypeVar

from monarch_titan.control.files import COLOURS

T = TypeVar("T")

PR_SET_PDEATHSIG = 1

LAST_LINES, LAST_BYTES = 4, 4096
"""How much of a log is worth telling."""

MEMORY_SECONDS = 10.0
"""Processes that the kernel killed longer ago than this for their memory did not end with one that dies now."""


def place_of_processes() -> str:
    """Name of this host, then what tells machines and containers apart: here, process ids mean what they mean there."""
    boot = Path("/proc/sys/kernel/random/boot_id")
    try:
        return f"{socket.gethostname()} {boot.read_text(encoding='utf-8').strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return socket.gethostname()


def end_with_parent() -> None:
    """Have the kernel kill this process when the thread ends that has started it."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


@contextlib.contextmanager
def watched(pid: int) -> Generator[asyncio.Event]:
    """An event that is set when the process ends, or at once when there is none of this id.

    Monarch's own supervision asks processes whether they live: it takes longer to notice a death, and must take even
    longer not to mistake a busy process for a dead one.
    """
    ended, loop = asyncio.Event(), asyncio.get_running_loop()
    try:
        descriptor = os.pidfd_open(pid)
    except ProcessLookupError:
        ended.set()
        yield ended
        return

    def end() -> None:
        loop.remove_reader(descriptor)
        ended.set()

    loop.add_reader(descriptor, end)
    try:
        yield ended
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)


class ExitCodes:
    """How children of this process have ended that somebody else in it waits for, and does not tell. On a machine that
    is very busy, one may be missed."""

    def __init__(self) -> None:
        self._codes: dict[int, int] = {}

    def watch(self, pid: int) -> None:
        """Wait for its end, on a thread: of a child that nobody has waited for yet, the kernel tells all who ask."""
        threading.Thread(target=self._wait, args=(pid,), name=f"end of {pid}", daemon=True).start()

    def _wait(self, pid: int) -> None:
        with contextlib.suppress(ChildProcessError):  # it is another host's, or was waited for at once
            ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            if ended is not None:
                self._codes[pid] = ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status

    async def of(self, pid: int) -> int | None:
        """That of a process which has just ended, as ``subprocess`` puts it (-9: SIGKILL); None if it was missed."""
        for _ in range(20):
            if pid in self._codes:
                return self._codes[pid]
            await asyncio.sleep(0.02)
        return None


def last_lines(log: Path) -> list[str]:
    """The last lines of a log that are not empty, without colours; none where it cannot be read."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LAST_BYTES))
            text = file.read().decode(errors="replace")
    except OSError:
        return []
    plain = COLOURS.sub("", text)
    return [line.rstrip() for line in plain.splitlines() if line.strip()][-LAST_LINES:]


class MemoryKills:
    """What the kernel of this host has lately killed because memory had run out."""

    def __init__(self) -> None:
        self._old = out_of_memory_kills()

    @property
    def any(self) -> bool:
        """Whether there was one."""
        return out_of_memory_kills() > self._old

    async def forget_old(self) -> None:
        """Keep forgetting those of some time ago, which may have been anybody's on this host."""
        while True:
            known = out_of_memory_kills()
            await asyncio.sleep(MEMORY_SECONDS)
            self._old = known


def out_of_memory_kills() -> int:
    """How many processes the kernel of this host has killed because memory had run out; 0 if it does not count."""
    try:
        counters = dict(line.split() for line in Path("/proc/vmstat").read_text(encoding="utf-8").splitlines())
    except OSError:
        return 0
    return int(counters.get("oom_kill", 0))


async def awaited(call: Awaitable[T]) -> T:
    """A coroutine, as asyncio's tasks want it, of a call that Monarch gives as another kind of awaitable."""
    return await call
