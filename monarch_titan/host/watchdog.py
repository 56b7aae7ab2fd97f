"""Frozen replica actors and lighthouses: a watchdog on their own host kills them, and their exit is reported as usual.

The controller cannot watch them over the network, because after a cut TCP would delay their answers for minutes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from monarch_titan.runtime.timeouts import FROZEN_SECONDS, HEARTBEAT_SECONDS

WATCHDOG_SOCKET = "MONARCH_TITAN_WATCHDOG_SOCKET"
"""Environment variable with the path of the socket of this host's watchdog."""

HUNG = -1000
"""Stands in for the exit code of a process that a watchdog has killed."""


@dataclass(slots=True)
class _Watched:
    pid: int
    missed: int = 0
    """Ticks of the watchdog since the last heartbeat. Ticks do not pass while the whole host stands still."""


class Watchdog:
    """Kills processes on this host whose heartbeats stop. The host agent or a local run's controller runs it."""

    def __init__(self) -> None:
        self._watched: dict[asyncio.StreamWriter, _Watched] = {}
        self.killed: set[int] = set()
        """Ids of the processes that it has killed."""

    @contextlib.asynccontextmanager
    async def watching(self, folder: str) -> AsyncGenerator[dict[str, str]]:
        """Listen in a private folder, and yield the environment variables that ``send_heartbeats`` needs."""
        path = os.path.join(folder, "watchdog")
        with contextlib.closing(await asyncio.start_unix_server(self._serve, path)):
            ticking = asyncio.create_task(self._tick())
            try:
                yield {WATCHDOG_SOCKET: path}
            finally:
                ticking.cancel()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Python 3.11 prints a traceback for a handler that is cancelled at exit.
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            if line := await reader.readline():
                process = self._watched[writer] = _Watched(int(line))
                self.killed.discard(process.pid)  # process ids are reused
                while await reader.readline():
                    process.missed = 0
        self._watched.pop(writer, None)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_SECONDS)
            for writer, process in list(self._watched.items()):
                process.missed += 1
                if process.missed * HEARTBEAT_SECONDS > FROZEN_SECONDS:
                    del self._watched[writer]
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(process.pid, signal.SIGKILL)
                        self.killed.add(process.pid)


async def send_heartbeats() -> None:
    """Show this host's watchdog, if it has one, that the running event loop is alive. Cancelling ends the watch."""
    if (path := os.environ.get(WATCHDOG_SOCKET)) is None:
        return
    _, writer = await asyncio.open_unix_connection(path)
    with contextlib.closing(writer), contextlib.suppress(OSError):  # this process ends with the watchdog's
        while True:
            writer.write(f"{os.getpid()}\n".encode())
            await writer.drain()
            await asyncio.sleep(HEARTBEAT_SECONDS)
