"""The process that runs the lighthouse, TorchFT's quorum server."""

from __future__ import annotations

import asyncio
import functools
import os
from datetime import timedelta
from typing import Any

from monarch.actor import Actor, concurrent_endpoint, this_host
from setproctitle import setproctitle

from monarch_titan.host.processes import pid_namespace
from monarch_titan.host.watchdog import send_heartbeats
from monarch_titan.launch.contracts import MeshAllocation, reserved_port
from monarch_titan.options.sections import Lighthouse
from monarch_titan.replica.process_exit import ActorDied, ProcessExits, awaited, stop_mesh
from monarch_titan.replica.relay import TcpRelay, guard
from monarch_titan.runtime.addresses import http_url
from monarch_titan.runtime.tasks import first_result
from monarch_titan.runtime.timeouts import IMPORT_SECONDS, START_SECONDS, TELL_SECONDS


class LighthouseProcess:
    """The controller's handle on a LighthouseActor."""

    host: str
    """Name of the cluster host that runs it; empty on the controller's host."""
    pid: int
    port: int

    def __init__(self, command: Any, exits: ProcessExits, hosts: MeshAllocation | None = None) -> None:
        """Spawn the process with a bootstrap command, on the first of ``hosts`` or beside the controller."""
        self._exits = exits
        self._hosts = hosts
        host = this_host() if hosts is None else hosts.hosts.slice(**dict.fromkeys(hosts.hosts.extent.labels, 0))
        self._proc = host.spawn_procs(name="lighthouse", bootstrap_command=command)
        self._actor: Any = self._proc.spawn("lighthouse", LighthouseActor)

    async def start(self, address: str, port: int, min_replicas: int, options: Lighthouse) -> None:
        """Start the server at ``address:port``; port 0 selects a free one. Stops the process if that fails."""
        try:
            async with asyncio.timeout(START_SECONDS):  # until its id is known, nothing notices its death
                self._namespace, self.pid = await self._actor.process.call_one()
            self.host = "" if self._hosts is None else self._namespace.partition(" ")[0]
            start = functools.partial(self._actor.start.call_one, address, port, min_replicas, options)
            async with asyncio.timeout(IMPORT_SECONDS):
                self.port = await self._exits.call(start, self._process, self._hosts)
        except BaseException as error:
            reason = self._exits.obstacle() if isinstance(error, Exception) else ""
            await self.stop()
            if reason:
                raise RuntimeError(f"no process can start, because {reason}") from error
            raise

    async def _process(self) -> tuple[str, int]:
        return self._namespace, self.pid

    async def admit(self) -> int:
        """Return a port through which one replica reaches the server."""
        return await self._actor.admit.call_one()

    def shut_out(self, port: int) -> None:
        """Close a port from ``admit``, in the background."""
        closing = asyncio.ensure_future(awaited(self._actor.shut_out.call_one(port)))
        closing.add_done_callback(lambda closed: closed.cancelled() or closed.exception())  # run() reports a death

    async def run(self) -> str:
        """Wait until the process dies, and return the cause."""
        try:
            await self._exits.call(self._actor.run.call_one, self._process, self._hosts)
        except ActorDied as death:
            return str(death)
        return "it returned"

    async def stop(self) -> None:
        if self._hosts is None:
            await stop_mesh(self._proc)
        else:
            await first_result(self._hosts.lost(), stop_mesh(self._proc))


class LighthouseActor(Actor):
    """Holds a ``LighthouseServer`` for as long as its process lives."""

    @concurrent_endpoint
    async def start(self, address: str, port: int, min_replicas: int, options: Lighthouse) -> int:
        """Listen, and return the port. On a cluster the address is loopback, and other hosts come through ``admit``."""
        from torchft.coordination import LighthouseServer

        setproctitle("monarch-titan: lighthouse")
        if not port:
            port, self.reserved = reserved_port()
        self.port = port
        self.url = http_url(address, port)
        self.relays: dict[int, TcpRelay] = {}
        self.server = LighthouseServer(
            bind=f"{address}:{port}",
            min_replicas=min_replicas,
            join_timeout_ms=options.max_join_wait_ms,
            quorum_tick_ms=options.quorum_tick_ms,
            heartbeat_timeout_ms=options.heartbeat_timeout_ms,
        )
        self._delay_quorum()
        self.heartbeats = asyncio.create_task(send_heartbeats())  # not before the import, which may be slow
        return port

    @concurrent_endpoint
    async def admit(self) -> int:
        """Open a relay to the server, and return its port."""
        if not self.relays:
            self._delay_quorum()
        relay, port = await guard(self.port)
        self.relays[port] = relay
        return port

    def _delay_quorum(self) -> None:
        """Send one heartbeat of a member that never joins, so that no quorum forms until it expires.

        Otherwise the first replicas to find a new lighthouse would leave the others behind, with their whole window.
        """
        from torchft.coordination import LighthouseClient

        LighthouseClient(self.url, timedelta(seconds=TELL_SECONDS)).heartbeat("start")

    @concurrent_endpoint
    async def shut_out(self, port: int) -> None:
        """Close a relay and its connections."""
        self.relays.pop(port).close()

    @concurrent_endpoint
    async def process(self) -> tuple[str, int]:
        """Return the PID namespace and the id of this process."""
        return pid_namespace(), os.getpid()

    @concurrent_endpoint
    async def run(self) -> None:
        """Never returns. Monarch reports the death of the process by failing this pending call."""
        await asyncio.Event().wait()
