"""The counterpart of ``training.rejoin`` and ``training.copies``. The decisions are those of the real trainer."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from monarch_titan.control.copies import CopyLocation, CopyLost
from monarch_titan.control.events import CopyKept, StateAdopted
from monarch_titan.training.data_position import Shards
from monarch_titan.training.peer_status import (
    NOTICE_SECONDS,
    Activity,
    PeerStatus,
    newest,
    slowest,
    snapshot_step,
    step_to_reach,
)
from tests.simulation.reports import SAMPLES
from tests.simulation.schedule import Moment
from tests.simulation.world import Copy

if TYPE_CHECKING:
    from tests.simulation.replica import SimulatedReplica

TRANSFER, RESTORE, POLL = 0.6, 0.1, 0.25
"""Seconds to fetch a snapshot, to load a copy, and between two requests for a status."""


class SimulatedRejoin:
    """The ways of a replica into its peers' window, and its service to returning peers."""

    def __init__(self, replica: SimulatedReplica) -> None:
        self._replica, self._launch, self._cluster = replica, replica.launch, replica.cluster
        self.address = f"{self._launch.replica}.{self._launch.attempt}"
        self.activity: Activity | None = None
        """None until the replica has published a state."""
        self.members: list[int] = []
        self.following = False
        self.started_step = 0
        self.changed = asyncio.Event()
        """Set when a step starts, the activity changes or the replica dies."""

    def publish(self, activity: Activity, started_step: int) -> None:
        if self._replica.state is not None:
            self.activity, self.started_step = activity, started_step
            self.changed.set()

    def status(self) -> PeerStatus | None:
        replica, schedule = self._replica, self._cluster.schedule
        if replica.dead or replica.state is None or self.activity is None:
            return None
        return PeerStatus(
            activity=Activity.FINISHING if self.started_step >= SAMPLES * schedule.outer_steps else self.activity,
            outer_step=replica.state.outer_step,
            lineage=replica.state.digest,
            step=self.started_step,
            quorum_step=replica.quorum_step,
            step_seconds=replica.step_seconds,
            readers=list(replica.state.readers),
            members=self.members,
            following=self.following,
        )

    def _peer(self, number: int) -> SimulatedReplica:
        return next(each for each in self._cluster.replicas if each.rejoin.address == self._launch.peers[number][0])

    def _statuses(self) -> dict[int, PeerStatus]:
        return newest({peer: status for peer in self._launch.peers if (status := self._peer(peer).rejoin.status())})

    async def _settled_statuses(self) -> dict[int, PeerStatus]:
        while (peers := self._statuses()) and all(peer.activity is Activity.EXCHANGING for peer in peers.values()):
            await asyncio.sleep(POLL)
        return peers

    # Healing

    async def heal(self) -> bool:
        """Load a peer's state within its window, and return whether that succeeded."""
        if not self._cluster.schedule.heal_within_window:
            return False
        for attempt, notice in enumerate(NOTICE_SECONDS):
            offers = [
                (peer, step)
                for peer, status in (await self._settled_statuses()).items()
                if (step := snapshot_step(status, self._launch.replica, notice=notice)) is not None
            ]
            if not offers:
                break
            peer, step = offers[attempt % len(offers)]
            if await self._load_from(self._peer(peer), step):
                self._enter("healed within a window")
                return True
        return False

    async def _load_from(self, source: SimulatedReplica, step: int) -> bool:
        replica, served = self._replica, source.rejoin
        while not source.dead and served.activity is Activity.TRAINING and served.started_step < step:
            served.changed.clear()
            await served.changed.wait()
        state, last_step = source.state, source.step
        if source.dead or state is None or served.activity is not Activity.TRAINING:
            return False
        with replica.moment(Moment.FETCHING), source.moment(Moment.SERVING):
            await asyncio.sleep(TRANSFER)
        if source.dead:
            self._cluster.world.transitions["source died while serving"] += 1
            return False
        if any(peer.outer_step > state.outer_step for peer in self._statuses().values()):
            return False
        replica.take(state)
        replica.step = last_step
        replica.jump(Shards.rejoin)
        return True

    def _enter(self, transition: str) -> None:
        replica = self._replica
        assert replica.state is not None
        self._cluster.world.transitions[transition] += 1
        self.following = True
        replica.reports.tell(StateAdopted, outer_step=replica.state.outer_step, lineage=replica.state.digest)
        if (peer := slowest(self._statuses().values())) is not None:
            self.members = peer.members
            self._keep_up_with(peer)
        self.publish(Activity.TRAINING, replica.step)

    async def follow(self) -> None:
        """After an inner step, skip to the peers, or heal again if they have left this window."""
        assert self._replica.state is not None
        if not self.following or (peer := slowest(self._statuses().values())) is None:
            return
        if not (peer.outer_step > self._replica.state.outer_step and await self.heal()):
            self._keep_up_with(peer)

    def _keep_up_with(self, peer: PeerStatus) -> None:
        replica = self._replica
        assert replica.state is not None
        if peer.outer_step > replica.state.outer_step:
            replica.step = replica.quorum_step
        elif peer.outer_step == replica.state.outer_step:
            replica.step = max(replica.step, step_to_reach(peer, self._launch.replica))

    # Copies in host memory

    def keep_copy(self) -> None:
        """Copy the state between two steps, if a copy is due."""
        replica, interval = self._replica, self._cluster.schedule.copy_interval
        if interval and replica.state is not None and replica.step % interval == 0:
            data = [shards.state_dict() for shards in replica.data]
            self._cluster.copies[self._launch.replica] = Copy(self.address, replica.state, replica.step, data)
            replica.reports.tell(CopyKept, step=replica.step, location=CopyLocation(writer=self.address, stores=()))

    async def restore(self) -> None:
        """Continue from the copy of an earlier attempt if it is usable."""
        replica, launch = self._replica, self._launch
        copy = self._cluster.copies.get(launch.replica)
        if copy is None or launch.copy is None or copy.writer != launch.copy.writer or copy.step <= replica.step:
            if launch.needs_copy:
                raise CopyLost
            return
        if launch.heals:
            peer = slowest((await self._settled_statuses()).values())
            if peer is None or peer.lineage != copy.state.digest:
                self._cluster.world.transitions["copy not confirmed by a peer"] += 1
                return
        with replica.moment(Moment.RESTORING):
            await asyncio.sleep(RESTORE)
        replica.take(copy.state)
        replica.step = copy.step
        for shards, position in zip(replica.data, copy.data, strict=True):
            shards.load_state_dict(position)
        if launch.heals:
            self._enter("restored beside its peers")
        else:
            self._cluster.world.transitions["restored as the last state"] += 1
