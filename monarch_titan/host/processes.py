"""This host's processes: their exits, their logs, and the kernel's kills for lack of memory."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import re
import signal
from collections.abc import Generator
from pathlib import Path

from monarch_titan import upstream
from monarch_titan.launch.contracts import host_name
from monarch_titan.runtime.file_io import COLOURS, read_tail
from monarch_titan.runtime.timeouts import FROZEN_SECONDS

PR_SET_PDEATHSIG = 1

HUNG = -1000
"""Stands in for the exit code of a process that a watchdog has killed."""

LAST_LINES = 4
"""Lines of the log tail in a failure report."""
LAST_BYTES = 4096
"""Bytes at the end of a log that are read to find those lines."""

ROUTINE = re.compile(r" - torchft[\w.]* - INFO -|Unable to reset NCCL flight recorder")
"""Lines that TorchFT logs in every quorum, which a report would show in place of useful ones."""

MEMORY_SECONDS = 10.0
"""Age beyond which an out-of-memory kill is considered unrelated to a failure."""


def describe_exit(code: int) -> str:
    """Put an exit code into words. Negative codes are signals, as in ``subprocess``."""
    if code == HUNG:
        return f"it hung: no heartbeat for {FROZEN_SECONDS:.0f} s"
    if code >= 0:
        return f"its process exited with code {code}"
    names = {number.value: number.name for number in signal.Signals}
    return f"killed by {names.get(-code, f'signal {-code}')}"


def pid_namespace() -> str:
    """Return the host's name, boot id and PID namespace. Processes with the same result share process ids."""
    boot = Path("/proc/sys/kernel/random/boot_id")
    try:
        return f"{host_name()} {boot.read_text(encoding='utf-8').strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return host_name()


def end_with_parent() -> None:
    """Ask the kernel to kill this process when the thread that started it exits."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


@contextlib.contextmanager
def watched(pid: int) -> Generator[asyncio.Event]:
    """Yield an event that is set once a process on this host has exited. It need not be a child.

    Monarch's supervision polls instead, with a timeout long enough not to mistake a busy process for a dead one.
    """
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    try:
        descriptor = upstream.pidfd_open(pid)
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


def last_lines(log: Path) -> list[str]:
    """Return the last non-empty lines of a log without colours; none if it cannot be read."""
    try:
        text = read_tail(log, LAST_BYTES).decode(errors="replace")
    except OSError:
        return []
    plain = COLOURS.sub("", text)
    return [line.rstrip() for line in plain.splitlines() if line.strip() and not ROUTINE.search(line)][-LAST_LINES:]


class MemoryKills:
    """Recent out-of-memory kills on this host."""

    def __init__(self) -> None:
        self._baseline = out_of_memory_kills()

    @property
    def any(self) -> bool:
        """Whether the kernel has recently killed a process."""
        return out_of_memory_kills() > self._baseline

    async def forget_old(self) -> None:
        """Discard old kills periodically, because the counter covers all processes of the host. Never returns."""
        while True:
            count = out_of_memory_kills()
            await asyncio.sleep(MEMORY_SECONDS)
            self._baseline = count


def out_of_memory_kills() -> int:
    """Return the kernel's count of out-of-memory kills, or 0 if it has none."""
    try:
        counters = dict(line.split() for line in Path("/proc/vmstat").read_text(encoding="utf-8").splitlines())
    except OSError:
        return 0
    return int(counters.get("oom_kill", 0))


def container_memory_kills() -> int:
    """Return how many processes the kernel has killed for this container's memory limit; 0 outside a container."""
    for file in ("memory.events", "memory/memory.oom_control"):  # cgroups version 2 and 1
        with contextlib.suppress(OSError, KeyError, ValueError):
            lines = Path("/sys/fs/cgroup", file).read_text(encoding="utf-8").splitlines()
            return int(dict(line.split() for line in lines)["oom_kill"])
    return 0
