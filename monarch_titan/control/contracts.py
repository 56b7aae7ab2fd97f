"""Where replicas run: all that the controller knows of machines, whoever lends them.

A launched replica as the controller drives it: what it is launched with, what it is told, why it failed.

What the controller starts: replicas, spares and the lighthouse, on hosts that are lent to it.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from monarch_titan.control.data_positions import Positions
from monarch_titan.control.recovery import Action
from monarch_titan.control.tasks import cancel


class LaunchError(Exception):
    """Hosts cannot be had; the message says why, in a line."""


class HostsLost(Exception):
    """Hosts went while processes were started there; the message says which, and why."""


class Allocation(Protocol):
    """Hosts lent to one replica or spare. Respawns stay on them; ``Action.REALLOCATE`` asks for others."""

    async def lost(self) -> str:
        """Wait until one of them is gone; which, and why. This machine never is."""

    async def runs_out(self) -> None:
        """Wait until their time is nearly up, and others are to be asked for. Of this machine it never is."""

    async def release(self, *, bad: bool = False) -> None:
        """Give them back, for nobody else where they are ``bad``. May be called twice, and for hosts that are lost."""


class Launcher(Protocol):
    """What lends hosts."""

    async def allocate(self, name: str) -> Allocation:
        """Hosts for ``replica1`` or ``spare0``, which a queue may give after hours. Cancelled, it leaves no job.

        Raises LaunchError when there will never be any.
        """


async def lost_already(hosts: Allocation) -> bool:
    """Whether one of them is gone, for all that is known now."""
    lost = asyncio.create_task(hosts.lost())
    done, _ = await asyncio.wait([lost], timeout=0)
    await cancel(lost)
    return bool(done)


class Pool:
    """Asks for hosts when nobody has left any: those of a replica whose place a spare takes are the next spare's."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._left: list[Allocation] = []

    async def take(self, name: str) -> Allocation:
        """Hosts that nobody uses."""
        return self._left.pop() if self._left else await self._launcher.allocate(name)

    def leave(self, hosts: Allocation) -> None:
        """Keep hosts for whoever comes next."""
        self._left.append(hosts)


@dataclass(frozen=True, kw_only=True, slots=True)
class Failure:
    """Why a replica stopped before its end."""

    cause: str | None
    """None: a process died, and how is for the exit code to say."""
    exit_code: int | None = None
    """As in ``subprocess``; None where it is not known."""
    rank: int | None = None
    pid: int | None = None
    log: str = ""
    """Path of the log to read, relative to the dump folder."""
    last_lines: list[str] = field(default_factory=list)
    """With which that log ended."""
    out_of_memory: bool = False
    """Whether the kernel of the replica's host has killed a process for want of memory meanwhile."""
    hopeless: bool = False
    """Whether another attempt would fail just so: it can never have hosts."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Launch:
    """What makes all ranks of a launch one attempt of a replica."""

    replica: int
    attempt: int
    action: Action
    positions: Positions
    """In the data that it may read; the state that it heals with says which counts."""
    lighthouse_attempt: int
    heals: bool
    """Whether it has to take its state from a peer before it trains."""
    load_step: int | None = None
    """Step of the checkpoint to go on from, if any; one that heals needs none, which may be gone by now."""


@dataclass(frozen=True, slots=True)
class LighthouseRestarts:
    """The lighthouse is gone, and this attempt of it will be next."""

    attempt: int


@dataclass(frozen=True, slots=True)
class PeerGone:
    """Nobody is to wait for this attempt of another replica any more."""

    replica: int
    attempt: int


@dataclass(frozen=True, slots=True)
class DataPositions:
    """Where another was in the data, who is gone and may stay away."""

    positions: Positions


@dataclass(frozen=True, slots=True)
class JoinQuorum:
    """To a replica that waits at the end: take part in one more quorum. Answered when it has, healing included."""


@dataclass(frozen=True, slots=True)
class EndEarly:
    """Have all replicas end after their next outer step, as if they had trained all steps."""


@dataclass(frozen=True, slots=True)
class Leave:
    """To a replica that waits at the end: it may go."""


@dataclass(frozen=True, slots=True)
class RankDied:
    """The process of a rank on another host than the first has ended, as that host says."""

    rank: int


Order: TypeAlias = RankDied | LighthouseRestarts | PeerGone | DataPositions | JoinQuorum | EndEarly | Leave


class Replica(Protocol):
    """A launched replica. Once it is stopped, calls return without effect."""

    async def run(self) -> Failure | None:
        """Train; None when all ranks have left because they were told so. A spare waits for its place first."""

    async def assign(self, launch: Launch) -> None:
        """Give a spare its place; returns when all ranks that are up know it. Raises when one cannot be told."""

    async def tell(self, order: Order) -> None:
        """Have all ranks know, those of a replica that does not run yet too; returns when they have answered."""

    async def stop(self) -> None:
        """End all processes of the replica, whatever state they are in."""


class LighthouseServer(Protocol):
    """A started lighthouse."""

    async def run(self) -> str:
        """Wait until it is gone; the cause."""

    async def stop(self) -> None:
        """End its process."""


class Cluster(Launcher, Protocol):
    """Hosts, and processes on them. All calls may raise whatever goes wrong: it is a failure of what was started."""

    async def launch(self, launch: Launch, hosts: Allocation) -> Replica:
        """Start a replica's processes."""

    async def launch_spare(self, number: int, hosts: Allocation) -> Replica:
        """Start a hot spare's processes."""

    async def start_lighthouse(self, attempt: int, replicas_needed: int) -> LighthouseServer:
        """Start the quorum server, at the same address whatever the attempt. A quorum needs so many replicas."""
