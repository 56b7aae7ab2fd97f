"""Placement of the lighthouse on a cluster's hosts, where replicas reach it while the controller is away.

TorchFT's manager knows one fixed address, so its requests pass two relays::

    manager -> relay in its ReplicaActor -> relay in the LighthouseActor -> server

The first lets the lighthouse move when its host is lost. The second exists once per replica and closes when the
controller gives the replica up. That keeps a replica out of the quorum if it is cut off from the controller only.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from monarch_titan.launch.contracts import MeshAllocation
from monarch_titan.replica.lighthouse import LighthouseProcess
from monarch_titan.runtime.tasks import ConditionSignal, cancel, first_result

Route = Callable[[int, tuple[str, int]], Awaitable[None]]
"""Directs a replica to a lighthouse, given its attempt and its address and port."""


@dataclass(frozen=True, slots=True, eq=False)
class PlacedLighthouse:
    """A running lighthouse."""

    process: LighthouseProcess
    hosts: MeshAllocation
    attempt: int


class HostedLighthouse:
    """Runs the lighthouse on an allocated host; implements ``control.contracts.LighthouseServer`` once started.

    Args:
        controller: address of the controller's host, which is avoided.
    """

    def __init__(self, controller: str) -> None:
        self._controller = controller
        self._candidates: dict[MeshAllocation, asyncio.Task[None]] = {}
        self._current: PlacedLighthouse | None = None
        self._changes = ConditionSignal()

    def offer(self, hosts: MeshAllocation) -> None:
        """Consider these hosts until they are lost or released."""

        async def withdraw() -> None:
            await hosts.lost()
            del self._candidates[hosts]
            self._changes.notify()

        self._candidates[hosts] = asyncio.create_task(withdraw())
        self._changes.notify()

    def _suitable(self) -> list[MeshAllocation]:
        return [hosts for hosts in self._candidates if hosts.address != self._controller] or list(self._candidates)

    async def start(self, attempt: int, launch: Callable[[MeshAllocation], Awaitable[LighthouseProcess]]) -> None:
        """Wait for hosts, and launch on the newest ones, whose time limit is furthest away."""
        while self._current is None:
            await self._changes.until(lambda: bool(self._candidates))
            hosts = self._suitable()[-1]
            try:
                process = await first_result(launch(hosts), self._withdrawn(hosts))
            except Exception:
                if hosts in self._candidates:  # try other hosts next time
                    self._candidates = {hosts: self._candidates[hosts], **self._candidates}
                raise
            if process is not None:
                self._current = PlacedLighthouse(process, hosts, attempt)
        self._changes.notify()

    async def _withdrawn(self, hosts: MeshAllocation) -> None:
        await self._changes.until(lambda: hosts not in self._candidates)

    async def run(self) -> str | None:
        """Return the cause when the process dies, or None when it has to move to other hosts."""
        assert self._current is not None
        current = self._current

        async def must_move() -> None:
            await self._changes.until(lambda: current.hosts not in self._suitable())

        return await first_result(must_move(), current.process.run())

    async def stop(self) -> None:
        current = self._current
        self._current = None
        self._changes.notify()
        if current is not None:
            await current.process.stop()

    async def serve(self, route: Route) -> None:
        """Connect a replica to every lighthouse from now on. Cancelling this call shuts the replica out."""
        while True:
            await self._changes.until(lambda: self._current is not None)
            assert self._current is not None
            await self._serve_at(self._current, route)

    async def _serve_at(self, placement: PlacedLighthouse, route: Route) -> None:
        port: int | None = None

        async def connect() -> None:
            nonlocal port
            with contextlib.suppress(Exception):  # the lighthouse or the replica died; its supervisor reports it
                port = await placement.process.admit()
                await route(placement.attempt, (placement.hosts.address, port))

        connecting = asyncio.create_task(connect())
        try:
            await self._changes.until(lambda: self._current is not placement)
        finally:
            if port is not None and self._current is placement:
                placement.process.shut_out(port)
            await cancel(connecting)
