"""Process exits: noticing them at once, and finding out how a process died.

``ProcessExits.describe`` gives the one answer, whichever process started the dead one. The fork server imports this
module, so it must not import Monarch.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import re
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Container, Generator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from monarch_titan import upstream
from monarch_titan.actors.watchdog import HUNG
from monarch_titan.control.files import COLOURS
from monarch_titan.control.timeouts import FROZEN_SECONDS, REPORT_SECONDS, STOP_SECONDS
from monarch_titan.launch.contracts import host_name

if TYPE_CHECKING:
    from monarch.actor import MeshFailure

    from monarch_titan.actors.forkserver import ForkServer
    from monarch_titan.launch.contracts import MeshAllocation

T = TypeVar("T")


PR_SET_PDEATHSIG = 1

LAST_LINES, LAST_BYTES = 4, 4096
"""Size of the log tail in a failure report."""

ROUTINE = re.compile(r" - torchft[\w.]* - INFO -|Unable to reset NCCL flight recorder")
"""Lines that TorchFT logs in every quorum, which a report would show in place of useful ones."""

MEMORY_SECONDS = 10.0
"""Age beyond which an out-of-memory kill is considered unrelated to a failure."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DeadProcess:
    """Facts about a dead process from the observer of its death."""

    pid: int | None
    """None if Monarch reported a death without naming the process."""
    exit_code: int | None = None
    """Exit code from Monarch's report to the observer, as in ``subprocess`` (-9: SIGKILL)."""
    out_of_memory: bool = False
    """Whether the observer's host had an out-of-memory kill at about the same time."""


class ActorDied(Exception):
    """An actor died during a call; the message says how."""


class ProcessExits:
    """Finds out, in the controller, how any process of the run died.

    Args:
        fork_server: the fork server of the controller's host; None on a cluster.
        hung: ids of the processes that the watchdog of the controller's host has killed.
    """

    def __init__(self, fork_server: ForkServer | None, hung: Container[int] = ()) -> None:
        self._fork_server, self._hung = fork_server, hung
        self._loop = asyncio.get_running_loop()
        self._last_report: tuple[float, int] | None = None
        """Time and exit code of Monarch's latest report that had an exit code."""
        self._reported = asyncio.Event()

    async def describe(self, process: DeadProcess, hosts: MeshAllocation | None = None) -> str:
        """Return how a process died, such as "killed by SIGKILL". Without ``hosts``, it ran beside the controller."""
        if (code := await self._exit_code(process, hosts)) is None:
            server_died = self._fork_server is not None and self._fork_server.pid is None
            return "the fork server died, and all processes with it" if server_died else "its process is gone"
        out_of_memory = code == -signal.SIGKILL and process.out_of_memory
        return describe_exit(code) + (" when its host had run out of memory" if out_of_memory else "")

    async def _exit_code(self, process: DeadProcess, hosts: MeshAllocation | None) -> int | None:
        """Ask the parent of the process, the only one to get its exit code, and fall back to Monarch's reports."""
        code, pid = process.exit_code, process.pid
        if code is None and pid is not None:
            if hosts is not None and hosts.start is not None:
                code = await hosts.exit_code(pid)  # the agent asks the fork server of its host
            elif pid in self._hung:
                return HUNG
            elif self._fork_server is not None:
                return await self._fork_server.exit_code(pid)
        return await self._reported_code() if code is None else code

    async def call(
        self,
        endpoint: Callable[[], Awaitable[T]],
        process: Callable[[], Awaitable[tuple[str, int]]],
        hosts: MeshAllocation | None = None,
    ) -> T:
        """Return the result of a call to an actor. Raises ActorDied as soon as its process exits.

        Args:
            process: returns the actor's PID namespace and process id.
            hosts: the actor runs on the first of them, or else beside the controller.
        """
        pid: int | None = None
        try:
            namespace, pid = await process()
            local = namespace == pid_namespace()
            with watched(pid) if local else contextlib.nullcontext(asyncio.Event()) as exited:
                call = asyncio.create_task(awaited(endpoint()))
                death = asyncio.create_task(exited.wait() if hosts is None or local else hosts.wait_for_exit(0, pid))
                try:
                    await asyncio.wait([call, death], return_when=asyncio.FIRST_COMPLETED)
                    if call.done():
                        return call.result()
                finally:
                    call.cancel()
                    death.cancel()
                    await asyncio.gather(call, death, return_exceptions=True)
        except Exception as error:
            _, code = upstream.read_process_report(str(error))
            if pid is not None and code in (None, -signal.SIGKILL) and await self._has_hung(pid, hosts):
                code = HUNG
            # Monarch's messages end with the cause, whereas errors.one_line takes the first line.
            last_line = (str(error).strip().splitlines() or [type(error).__name__])[-1].strip()
            raise ActorDied(last_line if code is None else describe_exit(code)) from error
        raise ActorDied(await self.describe(DeadProcess(pid=pid), hosts))

    async def _has_hung(self, pid: int, hosts: MeshAllocation | None) -> bool:
        """Return whether a watchdog has killed a process. Monarch may report the death before the agent does."""
        return pid in self._hung if hosts is None or hosts.start is None else await hosts.exit_code(pid) == HUNG

    def on_fault(self, failure: MeshFailure) -> None:
        """Monarch's ``unhandled_fault_hook``, called from any thread. The default hook would stop the program."""
        with contextlib.suppress(RuntimeError):  # the run is over and its event loop is closed
            self._loop.call_soon_threadsafe(self._record_report, failure.report())

    def _record_report(self, report: str) -> None:
        with contextlib.suppress(OSError):  # the log's disk may be full
            print(report, file=sys.stderr)
        if (code := upstream.read_process_report(report)[1]) is not None:
            self._last_report = time.monotonic(), code
            self._reported.set()

    async def _reported_code(self) -> int | None:
        """Return the exit code that Monarch reports around now, if any.

        Of the several reports for a process, the one with the exit code does not identify it, so it is matched by time.
        """
        since = time.monotonic() - REPORT_SECONDS
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPORT_SECONDS):
                while self._last_report is None or self._last_report[0] < since:
                    self._reported.clear()
                    await self._reported.wait()
                return self._last_report[1]
        return None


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


def last_lines(log: Path) -> list[str]:
    """Return the last non-empty lines of a log without colours; none if it cannot be read."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LAST_BYTES))
            text = file.read().decode(errors="replace")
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


async def awaited(call: Awaitable[T]) -> T:
    """Wrap one of Monarch's futures in a coroutine, as asyncio's tasks require."""
    return await call


async def stop_mesh(mesh: Any) -> None:
    """Stop the processes of a mesh, whatever state they are in."""
    with contextlib.suppress(Exception):  # a dead mesh fails in many ways; the end of the run checks for leftovers
        await asyncio.wait_for(awaited(mesh.stop()), STOP_SECONDS)
