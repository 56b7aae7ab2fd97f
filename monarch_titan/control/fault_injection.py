"""Fault injection, at given steps or at random times."""

from __future__ import annotations

import asyncio
import os
import random
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from signal import SIGKILL, Signals

from monarch_titan.control.events import (
    Event,
    FaultInjected,
    LighthouseStarted,
    OuterStep,
    ReplicaFailed,
    ReplicaLeft,
    ReplicaStarted,
    Restarted,
    Step,
)

SIGNALS = ("SIGKILL", "SIGSEGV", "SIGABRT", "SIGTERM", "SIGSTOP")
KINDS = (*SIGNALS, "replica", "actor", "host", "lighthouse")

SCHEDULED = re.compile(r"(?P<kind>\w+)(?: replica (?P<replica>\d+)(?: rank (?P<rank>\d+))?)? at step (?P<step>\d+)")


@dataclass(kw_only=True, slots=True)
class FaultOptions:
    """Fault injection on any host of the run; off by default.

    A fault's kind is the name of a signal to send to one rank, or a target for SIGKILL: the ``lighthouse``, all ranks
    of a ``replica``, its ``actor``, or ranks and actor together, as when a ``host`` fails.
    """

    mtbf_seconds: float = 0.0
    """Mean time between random faults in the whole run, from its first step; 0 turns them off. The intervals are
    exponentially distributed."""

    kinds: list[str] = field(default_factory=lambda: ["SIGKILL"])
    """Kinds of random faults, all equally likely."""

    schedule: list[str] = field(default_factory=list)
    """Faults at given steps, such as ``SIGKILL replica 1 rank 0 at step 30``. An omitted rank or replica is chosen at
    random."""

    seed: int = 0
    """Random seed of the faults."""

    @property
    def any(self) -> bool:
        return self.mtbf_seconds > 0 or bool(self.schedule)


@dataclass(frozen=True, kw_only=True, slots=True)
class ScheduledFault:
    """A fault that is due when a replica reports a step. A replica or rank of None is chosen at random."""

    step: int
    kind: str = "SIGKILL"
    replica: int | None = None
    rank: int | None = None

    @classmethod
    def parse(cls, text: str) -> ScheduledFault:
        """Parse an entry of ``FaultOptions.schedule``. Raises ValueError if it is malformed."""
        match = SCHEDULED.fullmatch(text)
        if match is None or match["kind"] not in KINDS:
            raise ValueError(text)
        numbers = {name: None if match[name] is None else int(match[name]) for name in ("replica", "rank")}
        return cls(step=int(match["step"]), kind=match["kind"], **numbers)


def send_here(host: str, pid: int, number: int) -> None:
    """Send a signal to a local process, ignoring ``host``. Raises ProcessLookupError."""
    os.kill(pid, number)


class FaultInjector:
    """An event observer that injects faults into processes. Each scheduled fault is injected once.

    Args:
        log: receives an event for each injected fault.
        send: sends a signal to a process, given the host name, process id and signal number.
        resumed: the step that the run resumes from. The faults scheduled up to it belong to an earlier start.
    """

    def __init__(
        self,
        faults: FaultOptions,
        log: Callable[[Event], None],
        send: Callable[[str, int, int], None] = send_here,
        *,
        resumed: int = 0,
    ) -> None:
        scheduled = map(ScheduledFault.parse, faults.schedule)
        self._pending = [fault for fault in scheduled if not resumed or fault.step > resumed]
        self._mtbf = faults.mtbf_seconds
        self._kinds = faults.kinds
        self._log = log
        self._random = random.Random(faults.seed)
        self._send = send
        self._pids: dict[int, dict[int, int]] = {}
        self._actors: dict[int, int] = {}
        self._hosts: dict[int, list[str]] = {}
        self._lighthouse: int | None = None
        self._lighthouse_host = ""
        self._steps: dict[int, int] = {}
        self._first_step = asyncio.Event()
        """Set once a replica has reported a step."""

    def __call__(self, event: Event) -> None:
        match event:
            case ReplicaStarted():
                self._pids[event.replica] = dict(event.pids)
                self._actors[event.replica] = event.actor_pid
                self._hosts[event.replica] = event.hosts
            case ReplicaFailed() | ReplicaLeft():  # its process ids may soon be reused
                self._pids.pop(event.replica, None)
            case Restarted():
                self._pids.clear()
            case LighthouseStarted():
                self._lighthouse = event.pid
                self._lighthouse_host = event.host
            case OuterStep(committed=True):
                self._steps[event.replica] = event.step  # after healing, this is its peers' step
            case Step():
                self._steps[event.replica] = event.step
                self._first_step.set()
                self._inject_due(event)

    async def inject_at_random(self) -> None:
        """Inject random faults, if they are enabled, until cancelled."""
        await self._first_step.wait()
        while self._mtbf:
            await asyncio.sleep(self._random.expovariate(1 / self._mtbf))
            self._inject(ScheduledFault(step=0, kind=self._random.choice(self._kinds)))

    def _inject_due(self, event: Step) -> None:
        for fault in list(self._pending):
            if fault.replica in (None, event.replica) and fault.step <= event.step and self._inject(fault):
                self._pending.remove(fault)

    def _inject(self, fault: ScheduledFault) -> bool:
        """Return whether a process was hit. If it has just exited, a scheduled fault waits for its successor."""
        if fault.kind == "lighthouse":
            return self._lighthouse is not None and self._kill(self._lighthouse, SIGKILL)
        running = sorted(self._pids)
        replica = fault.replica
        if replica is None and running:
            replica = self._random.choice(running)
        if replica not in self._pids:
            return False
        pids = self._pids[replica]
        if fault.kind in ("replica", "actor", "host"):
            victims: list[tuple[int | None, int]] = []
            if fault.kind != "actor":
                victims += sorted(pids.items())
            if fault.kind != "replica":
                victims.append((None, self._actors[replica]))
            hit = [self._kill(pid, SIGKILL, replica, rank) for rank, pid in victims]
            return any(hit)
        rank = self._random.choice(sorted(pids)) if fault.rank is None else fault.rank
        return self._kill(pids[rank], Signals[fault.kind], replica, rank)

    def _kill(self, pid: int, number: Signals, replica: int | None = None, rank: int | None = None) -> bool:
        try:
            if replica is None and self._lighthouse_host:
                self._send(self._lighthouse_host, pid, number)
            elif replica is None or not (hosts := self._hosts[replica]):
                send_here("", pid, number)
            else:
                self._send(hosts[rank or 0], pid, number)
        except ProcessLookupError:
            return False
        step = max(self._steps.values(), default=0) if replica is None else self._steps.get(replica, 0)
        self._log(FaultInjected(replica=replica, rank=rank, step=step, pid=pid, signal=number.name))
        return True
