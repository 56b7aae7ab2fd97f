"""Process exits: noticing them at once, and finding out how a process died.

``ProcessExits.exit_of`` is the one place that finds the cause, no matter which process was the parent.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from monarch_titan import upstream
from monarch_titan.errors import message_of
from monarch_titan.host.processes import HUNG, describe_exit, pid_namespace, watched
from monarch_titan.runtime.timeouts import REPORT_SECONDS, STOP_SECONDS

if TYPE_CHECKING:
    from monarch.actor import MeshFailure

    from monarch_titan.host.services import HostServices
    from monarch_titan.launch.contracts import MeshAllocation

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True, slots=True)
class DeadProcess:
    """Facts about a dead process from the observer of its death."""

    pid: int | None
    """None if Monarch reported a death without naming the process."""
    exit_code: int | None = None
    """Exit code from Monarch's report to the observer, as in ``subprocess`` (-9: SIGKILL)."""
    out_of_memory: bool = False
    """Whether the observer's host had an out-of-memory kill at about the same time."""


class ProcessExit(NamedTuple):
    """The way in which a process ended."""

    code: int | None
    """The exit code as in ``subprocess``, or HUNG; None if it is unknown."""
    cause: str
    """The same in words, such as "killed by SIGKILL"."""


class ActorDied(Exception):
    """An actor died during a call; the message says how."""


class ProcessExits:
    """Finds out, in the controller, how any process of the run died.

    Args:
        local: the services of a local run. On a cluster, every process has an agent on its host.
    """

    def __init__(self, local: HostServices | None) -> None:
        self._local = local
        self._loop = asyncio.get_running_loop()
        self._last_report: tuple[float, int] | None = None
        """Time and exit code of Monarch's latest report that had an exit code."""
        self._reported = asyncio.Event()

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
            last_line = (str(error).strip().splitlines() or [message_of(error)])[-1].strip()
            raise ActorDied(last_line if code is None else describe_exit(code)) from error
        raise ActorDied((await self.exit_of(DeadProcess(pid=pid), hosts)).cause)

    async def first_exit(self, start: str, hosts: MeshAllocation) -> str:
        """Wait until a process of a replica's start has ended, which needs no process id, and return how."""
        parent = hosts if self._local is None else self._local.fork_server
        return describe_exit(await parent.first_exit(start))

    def obstacle(self) -> str:
        """Return the reason why a local run can start no process, if one can be seen."""
        return "" if self._local is None else self._local.obstacle()

    async def _has_hung(self, pid: int, hosts: MeshAllocation | None) -> bool:
        """Return whether a watchdog has killed a process. Monarch may report the death before the agent does."""
        if self._local is not None:
            return self._local.has_hung(pid)
        assert hosts is not None
        return await hosts.exit_code(pid) == HUNG

    async def exit_of(self, process: DeadProcess, hosts: MeshAllocation | None = None) -> ProcessExit:
        """Return how a process died. Without ``hosts``, it ran beside the controller."""
        if (code := await self._exit_code(process, hosts)) is None:
            server_died = self._local is not None and self._local.fork_server.pid is None
            return ProcessExit(
                None, "the fork server died, and all processes with it" if server_died else "its process is gone"
            )
        out_of_memory = code == -signal.SIGKILL and process.out_of_memory
        return ProcessExit(
            code, describe_exit(code) + (" when its host had run out of memory" if out_of_memory else "")
        )

    async def _exit_code(self, process: DeadProcess, hosts: MeshAllocation | None) -> int | None:
        """Ask the parent of the process, the only one to get its exit code, and fall back to Monarch's reports."""
        code = process.exit_code
        pid = process.pid
        if code is None and pid is not None:
            if self._local is not None:
                return await self._local.exit_code(pid)
            assert hosts is not None
            code = await hosts.exit_code(pid)
        return await self._reported_code() if code is None else code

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


async def awaited(call: Awaitable[T]) -> T:
    """Wrap one of Monarch's futures in a coroutine, as asyncio's tasks require."""
    return await call


async def stop_mesh(mesh: Any) -> None:
    """Stop the processes of a mesh, whatever state they are in."""
    with contextlib.suppress(Exception):  # a dead mesh fails in many ways; the end of the run checks for leftovers
        await asyncio.wait_for(awaited(mesh.stop()), STOP_SECONDS)
