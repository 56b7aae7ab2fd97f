"""Provides a replica's processes: a spare's, or new ones on its own hosts, for which it may have to queue."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence

from monarch_titan.control.contracts import (
    ClusterHandle,
    DataPositions,
    HostAllocation,
    HostsLost,
    LaunchSettings,
    LighthouseRestarts,
    Order,
    PeerGone,
    ReplicaHandle,
    ReplicasWanted,
    lost_already,
)
from monarch_titan.control.data_positions import DataLedger, Positions
from monarch_titan.control.recovery_sources import (
    CheckpointSource,
    NextQuorum,
    OwnCopy,
    PeerCopy,
    PeerSource,
    RecoverySources,
)
from monarch_titan.control.restart_policy import Action
from monarch_titan.controller.lighthouse_restart import LighthouseSupervisor
from monarch_titan.controller.replica_record import ReplicaRecord
from monarch_titan.controller.spares import LaunchedReplica, SparePool
from monarch_titan.runtime.tasks import ConditionSignal, cancel, finish_uncancelled, first_result
from monarch_titan.runtime.timeouts import QUEUE_SECONDS

MAX_PEERS = 4
"""Number of peers that a returning replica asks for their state and progress."""


class ReplicaLauncher:
    """Launches replicas with the current data positions, source of their state and lighthouse attempt."""

    def __init__(
        self,
        cluster: ClusterHandle,
        spares: SparePool,
        lighthouse: LighthouseSupervisor,
        records: Sequence[ReplicaRecord],
        ledger: DataLedger,
        changes: ConditionSignal,
        downloaded: asyncio.Event | None,
        start: str,
    ) -> None:
        self._downloaded = downloaded
        self._start = start
        self._cluster = cluster
        self._spares = spares
        self._lighthouse = lighthouse
        self._records = records
        self._ledger = ledger
        self._changes = changes
        self._secret = secrets.token_hex(32)
        self.over = False
        """Whether the run has finished and needs no more hosts."""

    async def processes(self, record: ReplicaRecord, action: Action) -> LaunchedReplica | None:
        """Provide processes for an attempt: a spare's if this is a restart and one is available, else new ones.

        Returns None if the replica is no longer wanted before it gets hosts.
        """
        if record.bad_hosts:
            await self.release_hosts(record, bad=record.bad_hosts)
        if action is Action.REALLOCATE:
            await self.release_hosts(record)
        if record.hosts is not None and await lost_already(record.hosts):
            await self.release_hosts(record)
        if action is not Action.START and (spare := await self._assign_spare(record, action)) is not None:
            return spare
        if record.hosts is not None and record.doubts_hosts and not await record.hosts.pass_check():
            record.note_bad_host()
            await self.release_hosts(record)
        while record.hosts is None:
            await self._request_hosts(record)
            if record.hosts is None and (self.over or not record.wanted):
                return None
            if record.hosts is None and (spare := await self._assign_spare(record, action)) is not None:
                return spare
        launch = await self._begin_launch(record, action)
        replica = await self._start_processes(launch, record)
        return LaunchedReplica(replica, record.hosts, launch)

    async def _start_processes(self, launch: LaunchSettings, record: ReplicaRecord) -> ReplicaHandle:
        """Start processes on the replica's hosts. Raises HostsLost if the hosts are lost meanwhile."""
        assert record.hosts is not None
        starting = asyncio.ensure_future(self._launch_after_download(launch, record.hosts))
        lost = asyncio.create_task(record.hosts.lost())
        try:
            await asyncio.wait([starting, lost], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await _abort_launch(starting)
            raise
        finally:
            lost.cancel()
        if starting.done():
            return starting.result()
        await _abort_launch(starting)
        cause = await record.hosts.memory_kill() or lost.result()
        await self.release_hosts(record)
        raise HostsLost(cause)

    async def _launch_after_download(self, launch: LaunchSettings, hosts: HostAllocation) -> ReplicaHandle:
        if self._downloaded is not None:
            await self._downloaded.wait()
        return await self._cluster.launch(launch, hosts)

    async def _assign_spare(self, record: ReplicaRecord, action: Action) -> LaunchedReplica | None:
        """Let a spare become this replica, on the spare's hosts. The replica's old hosts go to the next spare."""
        launch = await self._begin_launch(record, action)

        def takeover_is_over() -> bool:
            attempt = record.attempt
            return bool(attempt.asking) or attempt.has_state or attempt.number != launch.attempt

        spare = None if self._is_downloading else await self._spares.take(launch, takeover_is_over)
        if spare is None:
            record.cancel_launch()
            return None
        spare.hosts.hand_over(record.name)
        # This call never suspends the task, so no cancellation can come before the spare's hosts are recorded.
        await self.release_hosts(record, replace=False)
        record.receive_hosts(spare.hosts)
        return spare

    @property
    def _is_downloading(self) -> bool:
        """Whether the hosts are needed for a download, before any replica can start."""
        return self._downloaded is not None and not self._downloaded.is_set()

    async def _request_hosts(self, record: ReplicaRecord) -> None:
        """Wait until the replica has hosts, can have a spare, or needs none. It is queued after ``QUEUE_SECONDS``."""

        def has_spare() -> bool:
            return record.queued and self._spares.any_ready and not self._is_downloading

        async def until_hosts_are_unneeded() -> None:
            await self._changes.until(lambda: self.over or not record.wanted or has_spare())

        timer = asyncio.get_running_loop().call_later(QUEUE_SECONDS, record.enter_queue)
        try:
            hosts = await first_result(self._cluster.allocate(record.name), until_hosts_are_unneeded())
        except Exception:
            record.enter_queue()  # it will request hosts again
            raise
        finally:
            timer.cancel()
        if hosts is None:
            record.leave_queue()
        else:
            record.receive_hosts(hosts)

    async def release_hosts(self, record: ReplicaRecord, *, bad: str = "", replace: bool = True) -> None:
        """Release a replica's hosts, so that its next attempt gets new ones. ``bad`` is a reason to exclude them."""
        if (hosts := record.hand_back_hosts()) is not None:
            await hosts.release(bad=bad, replace=replace)

    async def _begin_launch(self, record: ReplicaRecord, action: Action) -> LaunchSettings:
        """Describe a launch, once it is known where its state comes from: see ``controller.full_restart``."""

        def may_launch() -> bool:
            peer_saves = any(each.attempt.saves_only for each in self._records if each is not record)
            return any(each.has_state for each in self._records) and not peer_saves

        await self._changes.until(may_launch)
        record.begin_launch()
        return LaunchSettings(
            replica=record.replica_id,
            attempt=record.attempt.number,
            action=action,
            positions=self._positions_for(record),
            lighthouse_attempt=self._lighthouse.attempt,
            sources=self._sources_of(record),
            secret=self._secret,
            start=self._start,
            gone=self._gone(),
            saves_only=record.attempt.saves_only,
            wanted_replicas=self.wanted_replicas,
        )

    @property
    def wanted_replicas(self) -> int:
        return sum(record.wanted for record in self._records)

    def _gone(self) -> frozenset[PeerGone]:
        restarted = (record for record in self._records if record.attempt.number)
        return frozenset(PeerGone(record.replica_id, record.attempt.number - 1) for record in restarted)

    def _sources_of(self, record: ReplicaRecord) -> RecoverySources:
        origin = record.attempt.origin
        location = record.copies.location
        own = [] if location is None else [OwnCopy(location=location, min_step=origin.step if origin else 0)]
        is_restart = record.attempt.number > 0
        missing = {OwnCopy.name: record.copies.missing_reason} if is_restart and not own else {}
        if origin is not None and origin.from_copy:
            return RecoverySources(tuple(own), missing)
        if origin is not None:
            return RecoverySources((*own, CheckpointSource(origin.step, origin.heirs)), missing)
        # The next replicas by number come first, so that simultaneous restarts use different peers.
        others = [*self._records[record.replica_id + 1 :], *self._records[: record.replica_id]]
        peers = sorted((peer for peer in others if peer.healthy), key=lambda peer: not peer.attempt.has_state)
        copies = [
            PeerCopy(replica=peer.replica_id, location=peer.copies.location, restart_step=_restart_step(peer))
            for peer in peers
            if peer.copies.location is not None
        ]
        serving = [peer for peer in peers if len(peer.attempt.addresses) == peer.ranks][:MAX_PEERS]
        running = PeerSource(addresses={peer.replica_id: dict(peer.attempt.addresses) for peer in serving})
        return RecoverySources((*own, *copies[:MAX_PEERS], running, NextQuorum()), missing)

    def missed_orders(self, launch: LaunchSettings) -> list[Order]:
        """Return the orders that a replica missed while its processes were starting."""
        orders: list[Order] = [*(self._gone() - launch.gone)]
        if launch.lighthouse_attempt != self._lighthouse.attempt:
            orders.append(LighthouseRestarts(self._lighthouse.attempt))
        if launch.wanted_replicas != self.wanted_replicas:
            orders.append(ReplicasWanted(self.wanted_replicas))
        positions = self._positions_for(self._records[launch.replica])
        if positions.keys() - launch.positions.keys():
            orders.append(DataPositions(positions))
        return orders

    def _positions_for(self, record: ReplicaRecord) -> Positions:
        origin = record.attempt.origin
        loads = origin is not None and bool(origin.step) and record.copies.location is None
        return self._ledger.for_launch(record.replica_id, self._running(), loads=loads)

    def _running(self) -> set[int]:
        """Return the replicas whose exit and data positions will be broadcast to their peers."""
        return {each.replica_id for each in self._records if each.replica is not None and each.attempt.has_state}


def _restart_step(peer: ReplicaRecord) -> int | None:
    """Return the step of a peer's newest copy, if the whole run is about to restart from that copy."""
    origin = peer.attempt.origin
    has_started = bool(peer.attempt.addresses)
    if origin is None or not origin.from_copy or has_started:
        return None
    return peer.copies.step


async def _abort_launch(starting: asyncio.Future[ReplicaHandle]) -> None:
    """Cancel a launch, and stop its processes if it has just completed."""
    await cancel(starting)
    if not starting.cancelled() and starting.exception() is None:
        await finish_uncancelled(starting.result().stop())
