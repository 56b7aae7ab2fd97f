"""The checkpoint that trainers save by themselves when their controller is gone.

A new controller cannot adopt running trainers: in Monarch 0.7 only the process that spawned a mesh can supervise it,
keep it alive and stop it. So each rank keeps a local connection to its host agent. The agent sends one byte to request
a checkpoint, and the rank then reports periodically whether it still has unsaved work.

The replicas take a last outer step together if they can. Nobody restarts a lighthouse or reports a dead peer, so a
replica that waits too long for a quorum or an exchange abandons its peers and saves alone, within its window.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable
from pathlib import Path

from monarch_titan.launch.agents.leases import SessionLease, wait_until_over
from monarch_titan.runtime.tasks import first_result, run_in_thread
from monarch_titan.runtime.timeouts import HEARTBEAT_SECONDS, LEASE_RENEWAL_SECONDS, ORPHAN_SAVE_SECONDS
from monarch_titan.snapshots.connection import MessageConnection, stream_to_host

AGENT_SOCKET = "MONARCH_TITAN_AGENT_SOCKET"
"""Environment variable with the path of the host's server, if an agent runs it."""

SAVE = b"s"
BUSY = b"b"
IDLE = b"i"


class LocalRanks:
    """The agent's view of the ranks on its host.

    Args:
        folder: the run's folder.
        lease: this host's lease.
    """

    def __init__(self, folder: Path, lease: SessionLease) -> None:
        self._folder = folder
        self._lease = lease
        self._busy: dict[MessageConnection, bool] = {}
        self._saving = False

    def follow(self, connection: MessageConnection) -> None:
        """Receive a rank's reports until it closes the connection."""
        self._busy[connection] = True
        try:
            if self._saving:
                connection.stream.send(SAVE)
            while status := connection.stream.recv(1):
                self._busy[connection] = status == BUSY
        finally:
            del self._busy[connection]

    async def save(self) -> None:
        """Request a checkpoint, and wait for all hosts of the run: they may need our lighthouse, stores or state."""
        self._saving = True
        for connection in self._busy.copy():
            with contextlib.suppress(OSError):  # the rank has just died
                connection.stream.send(SAVE)
        await first_result(self._renew_lease(), self._all_saved(), asyncio.sleep(ORPHAN_SAVE_SECONDS))

    def _any_busy(self) -> bool:
        return any(self._busy.copy().values())  # the server's threads change it

    async def _renew_lease(self) -> None:
        while await run_in_thread(functools.partial(self._lease.renew, busy=self._any_busy())):
            await asyncio.sleep(LEASE_RENEWAL_SECONDS)

    async def _all_saved(self) -> None:
        while self._any_busy():
            await asyncio.sleep(HEARTBEAT_SECONDS)
        await wait_until_over(await run_in_thread(functools.partial(SessionLease.all, self._folder)), or_idle=True)


async def follow_agent(path: str, end: Callable[[], Awaitable[bool]]) -> None:
    """In a rank: wait for the agent's request to save, then call ``end`` periodically.

    ``end`` returns whether the rank still has unsaved work.
    """
    loop = asyncio.get_running_loop()
    # After an error, this process ends with the agent.
    with contextlib.suppress(OSError), await stream_to_host(path, "follow") as stream:
        if await loop.sock_recv(stream, len(SAVE)):
            while True:
                await loop.sock_sendall(stream, BUSY if await end() else IDLE)
                await asyncio.sleep(HEARTBEAT_SECONDS)
