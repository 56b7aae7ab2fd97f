"""The process that runs the lighthouse, TorchFT's quorum server, on the controller's host."""

from __future__ import annotations

import asyncio
import os
from typing import Any

from monarch.actor import Actor, concurrent_endpoint, this_host
from setproctitle import setproctitle

from monarch_titan import upstream
from monarch_titan.actors.process_exit import (
    ActorDied,
    ProcessExits,
    pid_namespace,
    stop_mesh,
)
from monarch_titan.options.sections import Lighthouse


class LighthouseProcess:
    """The controller's handle on a LighthouseActor."""

    def __init__(self, proc: Any, actor: Any, exits: ProcessExits, pid: int) -> None:
        self._proc, self._actor, self._exits, self.pid = proc, actor, exits, pid

    @classmethod
    async def launch(
        cls, command: Any, hostname: str, port: int, min_replicas: int, options: Lighthouse, exits: ProcessExits
    ) -> LighthouseProcess:
        """Start a lighthouse at ``hostname:port`` with a bootstrap command."""
        proc = this_host().spawn_procs(name="lighthouse", bootstrap_command=command)
        actor = proc.spawn("lighthouse", LighthouseActor)
        try:
            await actor.start.call_one(hostname, port, min_replicas, options)
            _, pid = await actor.process.call_one()
            exits.watch([pid])
        except BaseException:
            await stop_mesh(proc)
            raise
        return cls(proc, actor, exits, pid)

    async def run(self) -> str:
        """Wait until the process dies, and return the cause."""
        try:
            await self._exits.run_actor(self._actor)
        except ActorDied as death:
            return str(death)
        return "it returned"

    async def stop(self) -> None:
        await stop_mesh(self._proc)


class LighthouseActor(Actor):
    """Holds a ``LighthouseServer`` for as long as its process lives."""

    @concurrent_endpoint
    async def start(self, hostname: str, port: int, min_replicas: int, options: Lighthouse) -> None:
        """Listen on ``port``: on loopback only for a local run, else on all interfaces."""
        from torchft.coordination import LighthouseServer

        setproctitle("monarch-titan: lighthouse")
        self.server = LighthouseServer(
            bind=f"{hostname if hostname == upstream.LOOPBACK else '[::]'}:{port}",
            min_replicas=min_replicas,
            join_timeout_ms=options.max_join_wait_ms,
            quorum_tick_ms=options.quorum_tick_ms,
            heartbeat_timeout_ms=options.heartbeat_timeout_ms,
        )

    @concurrent_endpoint
    async def process(self) -> tuple[str, int]:
        """Return the PID namespace and the id of this process."""
        return pid_namespace(), os.getpid()

    @concurrent_endpoint
    async def run(self) -> None:
        """Never returns. Monarch reports the death of the process by failing this pending call."""
        await asyncio.Event().wait()
