"""Frozen replica actors and lighthouses: a watchdog on their own host kills them, and their exit is reported as usual.

The controller cannot watch them over the network, because after a cut TCP would delay their answers for minutes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal

from monarch_titan.runtime.timeouts import FROZEN_SECONDS, HEARTBEAT_SECONDS
from monarch_titan.snapshots.connection import MessageConnection, socket_path, stream_to_host


async def send_heartbeats() -> None:
    """Show this host's watchdog that the running event loop is alive. Cancelling ends the watch."""
    path = socket_path(os.environ["XDG_RUNTIME_DIR"])
    # Errors are ignored: if the watchdog's process has ended, this process ends with it.
    with contextlib.suppress(OSError), await stream_to_host(path, "watch", pid=os.getpid()) as stream:
        while True:
            await asyncio.get_running_loop().sock_sendall(stream, b".")
            await asyncio.sleep(HEARTBEAT_SECONDS)


class Watchdog:
    """Kills processes on this host whose heartbeats stop."""

    def __init__(self) -> None:
        self.killed: set[int] = set()
        """Ids of the processes that it has killed."""

    def watch(self, connection: MessageConnection, pid: int) -> None:
        """Receive the heartbeats of a process until it closes the connection or has to be killed."""
        self.killed.discard(pid)  # process ids are reused
        connection.stream.settimeout(HEARTBEAT_SECONDS)
        missed = 0
        while missed * HEARTBEAT_SECONDS <= FROZEN_SECONDS:
            try:
                if not connection.stream.recv(4096):
                    return
                missed = 0
            except TimeoutError:
                missed += 1  # a suspension of the whole host counts as one missed heartbeat
        self.killed.add(pid)  # before anyone can notice the exit
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
