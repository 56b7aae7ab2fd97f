"""A hot spare as the controller drives it: it builds itself, waits, and becomes a replica."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from monarch_titan.control.contracts import Failure, Launch, Order
from monarch_titan.control.events import SpareReady
from tests.simulation.clock import now
from tests.simulation.replica import BUILD, NOTICED, STOP, SimulatedReplica
from tests.simulation.schedule import Moment

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster


class SimulatedSpare:
    """Processes that are nobody until they are given a place."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.cluster, self.number = cluster, number
        self.replica: SimulatedReplica | None = None
        """What it has become."""
        self.cause = ""
        self.dead = self.stopped = False
        self._up_at = now()
        self._ended: asyncio.Future[Failure | None] = asyncio.get_running_loop().create_future()
        self._place: asyncio.Future[Launch] = asyncio.get_running_loop().create_future()

    @property
    def waiting(self) -> bool:
        """Whether it could take a place now."""
        return self.replica is None and not self.dead

    # What the controller calls ---------------------------------------------------------------------------------------

    async def run(self) -> Failure | None:
        loop = asyncio.get_running_loop()
        death = self.cluster.world.death(self.number, Moment.SPARE)
        timers = [loop.call_later(BUILD, self._ready)]
        if death is not None:
            timers.append(loop.call_later(death.after, self.die))
        try:
            await asyncio.wait([self._ended, self._place], return_when=asyncio.FIRST_COMPLETED)
            for timer in timers:
                timer.cancel()
            if self.replica is None:
                return await self._ended
            return await self.replica.run()
        finally:
            for timer in timers:
                timer.cancel()

    async def assign(self, launch: Launch) -> None:
        if self.dead:
            raise OSError("its process is gone")
        left = max(0.0, self._up_at + BUILD - now())
        self.replica = self.cluster.begin(launch, build=left)
        self._place.set_result(launch)

    async def tell(self, order: Order) -> None:
        assert self.replica is not None, "it is nobody yet"
        await self.replica.tell(order)

    async def stop(self) -> None:
        if self.replica is not None:
            await self.replica.stop()
        else:
            self.dead = True
            await asyncio.sleep(STOP)
        self.stopped = True

    # What happens to it ----------------------------------------------------------------------------------------------

    def _ready(self) -> None:
        if not self.dead:
            self.cluster.deliver(SpareReady(spare=self.number))

    def die(self) -> None:
        """All its processes end now, while it is nobody."""
        if self.waiting:
            self.dead, self.cause = True, "killed"
            asyncio.get_running_loop().call_later(NOTICED, self._notice)

    def _notice(self) -> None:
        if not self._ended.done():
            self._ended.set_result(Failure(cause=self.cause))
