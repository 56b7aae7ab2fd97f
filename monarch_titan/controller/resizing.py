"""Decides when a run trains more with another number of hosts in each replica.

A change costs a checkpoint and a start. So it is due once the hosts that it would put to work have been idle for as
many host-hours as it costs. A run then loses at most twice as much as with a perfect forecast of the repairs.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from monarch_titan.control.events import CheckpointSaved, Event, HostsChanged, HostsLent, Scaled, Step
from monarch_titan.runtime import timeouts
from monarch_titan.runtime.tasks import ConditionSignal

USABLE = ("lent", "free", "checking")
"""The states of a host that count as healthy. A replica's hosts repeat their check at each of its restarts."""


@dataclass(frozen=True, slots=True)
class ResizeProposal:
    """Another size, and the hosts that train with it and without it."""

    hosts_per_replica: int
    training_hosts: int
    training_now: int
    healthy_hosts: int


class _Gain(NamedTuple):
    """A size that has trained more without a break."""

    since: float
    idle: float
    """The host-seconds that it would have used since."""


def smaller_sizes(full: int, fewest: int | None = None) -> range:
    """Return the hosts per replica below ``full``, largest first. A step has at least three quarters of its tokens."""
    return range(full - 1, max(fewest or 0, math.ceil(0.75 * full)) - 1, -1)


class ResizePolicy:
    """Follows the events of one start.

    Args:
        size: its hosts per replica.
        speeds: each number that the run may take -> its relative speed per host.
        replicas_needed: maps the wanted replicas to those without which a start takes no outer step.
    """

    def __init__(
        self, size: int, speeds: Mapping[int, float], replicas: int, replicas_needed: Callable[[int], int]
    ) -> None:
        self._size = size
        self._speeds = {size: 1.0, **speeds}
        self.replicas = replicas
        self._replicas_needed = replicas_needed
        self._hosts: dict[str, int] = {}
        self.healthy = 0
        self._gains: dict[int, _Gain] = {}
        self._counted_until = 0.0
        self._lent_at = 0.0
        self._start_seconds: float | None = None
        self._save_seconds = 0.0
        self._changes = ConditionSignal()

    def __call__(self, event: Event) -> None:
        match event:
            case HostsChanged():
                self._count()
                for name in event.hosts:
                    count = event.paid * (event.state in USABLE)
                    self.healthy += count - self._hosts.get(name, 0)
                    self._hosts[name] = count
                self._compare()
            case Scaled():
                self._count()
                self.replicas = event.to_replicas
                self._compare()
            case HostsLent():
                self._lent_at = _now()
            case Step() if self._start_seconds is None:
                self._count()
                self._start_seconds = _now() - self._lent_at
                self._compare()
            case CheckpointSaved():
                self._save_seconds = event.seconds

    async def due(self) -> ResizeProposal:
        """Wait until a change pays, and return the one that trains most."""
        while (change := self.due_now()) is None:
            wait = min(map(self._wait, self._gains), default=math.inf)
            await self._changes.next(within=wait + timeouts.SETTLE_SECONDS)
        return change

    def due_now(self) -> ResizeProposal | None:
        self._count()
        if not (due := [size for size in self._gains if self._wait(size) <= 0]):
            return None
        best = max(due, key=lambda size: (self._speed(size), size))
        return ResizeProposal(best, self._training(best), self._training(self._size), self.healthy)

    def rule_out(self, size: int) -> None:
        del self._speeds[size]
        self._compare()

    def begin_anew(self) -> None:
        """Wait as if the hosts had only just changed."""
        self._count()
        self._gains.clear()
        self._compare()

    def _training(self, size: int) -> int:
        """Return the hosts that train with a size. A start needs more replicas than a run that has begun."""
        replicas = min(self.replicas, self.healthy // size)
        needed = self._replicas_needed(1 if size == self._size and self._start_seconds is not None else self.replicas)
        return size * replicas if replicas >= needed else 0

    def _speed(self, size: int) -> float:
        return self._training(size) * self._speeds[size]

    def _gain(self, size: int) -> float:
        return self._speed(size) - self._speed(self._size)

    def _count(self) -> None:
        seconds = _now() - self._counted_until
        self._counted_until += seconds
        for size, gain in self._gains.items():
            self._gains[size] = gain._replace(idle=gain.idle + seconds * self._gain(size))

    def _compare(self) -> None:
        gaining = (size for size in self._speeds if self._gain(size) > 0)
        self._gains = {size: self._gains.get(size, _Gain(_now(), 0.0)) for size in gaining}
        self._changes.notify()

    def _wait(self, size: int) -> float:
        """Return the seconds until a change is due, if the hosts stay as they are."""
        start = timeouts.ASSUMED_START_SECONDS if self._start_seconds is None else self._start_seconds
        cost = (start + self._save_seconds) * self._speed(size)
        gain = self._gains[size]
        wait = (cost - gain.idle) / self._gain(size)
        # Many hosts are back within two hours, and one that has just returned often fails again.
        if self._training(self._size) or size > self._size:
            return max(wait, gain.since + timeouts.RESIZE_SECONDS - _now())
        return wait


def _now() -> float:
    return asyncio.get_running_loop().time()
