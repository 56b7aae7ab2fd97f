"""The checkpoint that trainers save by themselves when their controller is gone.

A new controller cannot adopt running trainers: in Monarch 0.7 only the process that spawned a mesh can supervise it,
keep it alive and stop it. So each rank keeps a local connection to its host agent. The agent sends one byte to request
a checkpoint, and the rank then reports periodically whether it still has unsaved work.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from urllib.parse import urlsplit

from monarch_titan import upstream
from monarch_titan.launch.agents.leases import Lease, wait_until_over
from monarch_titan.runtime.tasks import first_result, run_in_thread
from monarch_titan.runtime.timeouts import HEARTBEAT_SECONDS, LEASE_RENEWAL_SECONDS, ORPHAN_SAVE_SECONDS, REJOIN_SECONDS

AGENT_SOCKET = "MONARCH_TITAN_AGENT_SOCKET"
"""Environment variable with the path of the host agent's socket. Local runs have none."""

SAVE, BUSY, IDLE = b"s", b"b", b"i"


class LocalRanks:
    """The agent's view of the ranks on its host.

    Args:
        folder: the run's folder.
        lease: this host's lease.
    """

    def __init__(self, folder: Path, lease: Lease) -> None:
        self._folder, self._lease = folder, lease
        self._busy: dict[asyncio.StreamWriter, bool] = {}
        self._saving = False

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncGenerator[dict[str, str]]:
        """Accept ranks, and yield the environment variables with which they connect."""
        path = os.path.join(upstream.socket_folder(), f"agent-{os.getpid()}")
        with contextlib.closing(await asyncio.start_unix_server(self._serve, path)):
            yield {AGENT_SOCKET: path}

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._busy[writer] = True
        if self._saving:
            writer.write(SAVE)
        # Python 3.11 prints a traceback for a handler that is cancelled at exit.
        with contextlib.suppress(OSError, asyncio.CancelledError):
            while status := await reader.read(1):
                self._busy[writer] = status == BUSY
        del self._busy[writer]
        writer.close()

    async def save(self) -> None:
        """Request a checkpoint, and wait for all hosts of the run: they may need our lighthouse, stores or state."""
        self._saving = True
        for writer in self._busy:
            writer.write(SAVE)
        await first_result(self._renew_lease(), self._all_saved(), asyncio.sleep(ORPHAN_SAVE_SECONDS))

    async def _renew_lease(self) -> None:
        while await run_in_thread(functools.partial(self._lease.renew, busy=any(self._busy.values()))):
            await asyncio.sleep(LEASE_RENEWAL_SECONDS)

    async def _all_saved(self) -> None:
        while any(self._busy.values()):
            await asyncio.sleep(HEARTBEAT_SECONDS)
        await wait_until_over(await run_in_thread(functools.partial(Lease.all, self._folder)), or_idle=True)


async def lighthouse_answers(lighthouse: str) -> bool:
    """Return whether the lighthouse at this URL answers within REJOIN_SECONDS."""
    url = urlsplit(lighthouse)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(REJOIN_SECONDS):
            while True:
                with contextlib.suppress(OSError):
                    reader, writer = await asyncio.open_connection(url.hostname, url.port)
                    with contextlib.closing(writer):
                        writer.write(b"GET / HTTP/1.0\r\n\r\n")  # a heartbeat would count as a member
                        if await reader.read(1):
                            return True
                await asyncio.sleep(HEARTBEAT_SECONDS)
    return False


async def follow_agent(path: str, end: Callable[[], Awaitable[bool]]) -> None:
    """In a rank: wait for the agent's request, then call ``end`` periodically. It returns whether work is unsaved."""
    reader, writer = await asyncio.open_unix_connection(path)
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):  # this process ends with the agent
        await reader.readexactly(len(SAVE))
        while True:
            writer.write(BUSY if await end() else IDLE)
            await writer.drain()
            await asyncio.sleep(HEARTBEAT_SECONDS)
