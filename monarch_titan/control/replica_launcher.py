"""How a replica gets its processes: a spare's, or new ones on hosts of its own, for which it may have to queue."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from monarch_titan.control.contracts import (
    Allocation,
    Cluster,
    DataPositions,
    HostsLost,
    Launch,
    LighthouseRestarts,
    Order,
    Pool,
    Replica,
    lost_already,
)
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.lighthouse import Lighthouse
from monarch_titan.control.recovery import Action
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.spares import Running, Spares
from monarch_titan.control.tasks import ConditionSignal, cancel, finish_uncancelled

QUEUE_SECONDS = 5.0
"""Idle hosts come sooner. A replica that has none after this long is queued: nobody waits for it, not at the end
either, and it heals when it comes."""


class ReplicaLauncher:
    """Launches replicas, each with what it has to know at that moment."""

    def __init__(
        self,
        cluster: Cluster,
        hosts: Pool,
        spares: Spares,
        lighthouse: Lighthouse,
        records: Sequence[ReplicaRecord],
        ledger: DataLedger,
        changes: ConditionSignal,
    ) -> None:
        self._cluster, self._hosts, self._spares, self._lighthouse = cluster, hosts, spares, lighthouse
        self._records, self._ledger, self._changes = records, ledger, changes
        self.load_step: int | None = None
        """Of the checkpoint that replicas go on from which do not heal."""
        self.find_checkpoint: Callable[[], Awaitable[int | None]] | None = None
        """Looks for the newest one again, for a replica that has no peers."""
        self.over = False
        """Whether the run is at its end: nobody needs hosts any more."""

    async def processes(self, record: ReplicaRecord, action: Action) -> Running | None:
        """Those of a spare where there is one for a replica that is relaunched, else new ones. None when nobody wants
        the replica any more before it has hosts."""
        if record.attempt.number and self.find_checkpoint is not None:
            self.load_step = await self.find_checkpoint()
        if action is Action.REALLOCATE:
            await self.give_back(record, bad=True)
        if action is not Action.START and (spare := await self._spare(record, action)) is not None:
            return spare
        if record.hosts is not None and await lost_already(record.hosts):
            await self.give_back(record)
        if record.hosts is None:
            record.hosts = await self._new_hosts(record)
        if record.hosts is None:
            return None
        launch, record.launched = self._launch(record, action), True
        replica = await self._started(launch, record)
        return Running(replica, asyncio.ensure_future(replica.run()), record.hosts, launch)

    async def _started(self, launch: Launch, record: ReplicaRecord) -> Replica:
        """Processes on its hosts. Raises HostsLost when these go meanwhile."""
        assert record.hosts is not None
        starting = asyncio.ensure_future(self._cluster.launch(launch, record.hosts))
        lost = asyncio.create_task(record.hosts.lost())
        try:
            await asyncio.wait([starting, lost], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await _call_off(starting)
            raise
        finally:
            lost.cancel()
        if starting.done():
            return starting.result()
        await _call_off(starting)
        await self.give_back(record)
        raise HostsLost(lost.result())

    async def _spare(self, record: ReplicaRecord, action: Action) -> Running | None:
        """A spare that is this replica now. It keeps its hosts and leaves the next one those of its forerunner."""
        launch = self._launch(record, action)

        def settled() -> bool:
            now = record.attempt
            return bool(now.asking) or now.has_state or now.number != launch.attempt

        spare = await self._spares.take(launch, settled)
        if spare is not None:
            record.launched = True
            if record.hosts is not None:
                self._hosts.leave(record.hosts)
            record.hosts = spare.hosts
        return spare

    async def _new_hosts(self, record: ReplicaRecord) -> Allocation | None:
        asked = asyncio.ensure_future(self._hosts.take(f"replica{record.replica_id}"))
        unwanted = asyncio.create_task(self._changes.until(lambda: self.over or not record.wanted))
        try:
            done, _ = await asyncio.wait([asked, unwanted], timeout=QUEUE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                record.queued = True
                self._changes.notify()
                await asyncio.wait([asked, unwanted], return_when=asyncio.FIRST_COMPLETED)
            record.queued = asked.done() and asked.exception() is not None  # it asks again
            return asked.result() if asked.done() else None
        finally:
            await cancel(asked, unwanted)

    async def give_back(self, record: ReplicaRecord, *, bad: bool = False) -> None:
        """Have the replica's next attempt ask for other hosts, and everybody where these are ``bad``."""
        hosts, record.hosts = record.hosts, None
        if hosts is not None:
            await hosts.release(bad=bad)

    def _launch(self, record: ReplicaRecord, action: Action) -> Launch:
        now = record.attempt
        heals = (record.launched or not now.has_state) and self.find_checkpoint is None
        return Launch(
            replica=record.replica_id,
            attempt=now.number,
            action=action,
            positions=self._ledger.for_launch(record.replica_id, self._running()),
            lighthouse_attempt=self._lighthouse.attempt,
            heals=heals,
            load_step=None if heals else self.load_step,
        )

    def news(self, launch: Launch) -> list[Order]:
        """What has changed since a replica was launched, while its processes were started."""
        orders: list[Order] = []
        if launch.lighthouse_attempt != self._lighthouse.attempt:
            orders.append(LighthouseRestarts(self._lighthouse.attempt))
        left = self._ledger.for_launch(launch.replica, self._running())
        if left.keys() - launch.positions.keys():
            orders.append(DataPositions(left))
        return orders

    def _running(self) -> set[int]:
        """Replicas of which their peers will hear when they are gone, and where in the data they were."""
        return {each.replica_id for each in self._records if each.replica is not None and each.attempt.has_state}


async def _call_off(starting: asyncio.Future[Replica]) -> None:
    """Have nothing be left of a launch, whether or not it has just come to its end."""
    await cancel(starting)
    if not starting.cancelled() and starting.exception() is None:
        await finish_uncancelled(starting.result().stop())
