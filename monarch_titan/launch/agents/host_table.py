"""The run's table of hosts: which ones its jobs have, who uses them, and what is wrong with them."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass, field

from monarch_titan.control.events import Event, HostsChanged, HostsLeftOut
from monarch_titan.control.host_strikes import HostStrikes
from monarch_titan.launch.agents.agent_connection import AgentConnection
from monarch_titan.launch.agents.ready_host import ReadyHost
from monarch_titan.launch.contracts import job_owner
from monarch_titan.runtime.tasks import ConditionSignal
from monarch_titan.runtime.timeouts import (
    EXCLUSION_SECONDS,
    LASTING_FAULT_SECONDS,
    MAX_SUSPECT_SECONDS,
    RECONNECT_SECONDS,
    SUSPECT_SECONDS,
)

JOINED = "joined"
"""The name of the job that stands for all hosts of ``monarch-titan join``."""


def now() -> float:
    return asyncio.get_running_loop().time()


@dataclass(eq=False, slots=True)
class SubmittedJob:
    """One submission to the scheduler."""

    name: str
    number: str
    size: int = 1
    slots: dict[int, HostSlot] = field(default_factory=dict)
    """By the host's index in the job."""
    dismissed: set[int] = field(default_factory=set)
    """The indices of the hosts that were released before the others."""
    unfit: str | None = None
    """Message that names a host which lacks a file or a package version of this run."""
    started: float | None = None
    """The time since which its hosts may be lent."""
    deadline: float = math.inf
    """The time at which the job reaches its time limit."""
    is_retired: bool = False
    """Whether its hosts are lent no more, because its limit is near or it has become incomplete."""
    kept_until: float = 0.0
    """The time before which it is not cancelled, so that other hosts can fetch the copies in its memory."""

    def time_at(self, share: float) -> float:
        """Return the time at which the job has used this fraction of the span from its start to its deadline."""
        started = self.started or 0.0
        return started + share * (self.deadline - started)


@dataclass(eq=False, kw_only=True, slots=True)
class HostSlot:
    """One host of a job, through all connections of its agent. Several slots can be on one machine."""

    name: str
    job: SubmittedJob
    index: int
    owner: str
    """The replica or spare that uses the host or used it last; at first, the one for which the job was submitted."""
    position: int | None = None
    """The host's index among the hosts of its owner."""
    is_lent: bool = False
    connection: AgentConnection | None = None
    """The agent's newest connection, until that or its session ends."""
    host: ReadyHost | None = None
    """The ready host. None until it has passed its check, and after its session has ended."""
    awaited_until: float = math.inf
    """Without a connection: the time at which the slot is removed."""
    lost: str = ""
    """The reason why the agent's connection was lost; empty if the controller itself has closed it."""
    bad: str = ""
    retest_at: float = 0.0
    """Before this time, a bad host stays excluded even if it passes its check."""

    @property
    def is_free(self) -> bool:
        """Whether it can be lent, now or after its check or its reconnection."""
        return not (self.is_lent or self.bad or self.job.is_retired) and self.job.started is not None


@dataclass(slots=True)
class MachineHealth:
    """What the run knows about a machine. It outlasts the machine's jobs."""

    failures: int = 0
    strikes: HostStrikes = field(default_factory=HostStrikes)
    reason: str = ""
    """The reason why new jobs exclude it."""
    excluded_at: float = -math.inf
    is_faulty: bool = False
    """Whether the machine has failed its check. A machine that is excluded for another reason is a *suspect*."""
    pause: float = 0.0
    """Seconds for which the machine had to wait for its retest when it was last a suspect."""
    down: str = ""
    has_passed: bool = False
    failing_since: float = math.inf
    """The time of its first failed check or start since it has last passed a check."""
    lasting_fault: str = ""
    """The reason of such a failure, if that came ``LASTING_FAULT_SECONDS`` after the first."""

    def note_passed_check(self) -> None:
        self.has_passed = True
        self.failing_since = math.inf
        self.lasting_fault = ""

    def note_failed_check(self, reason: str) -> None:
        self.failing_since = min(self.failing_since, now())
        if now() >= self.failing_since + LASTING_FAULT_SECONDS:
            self.lasting_fault = reason


@dataclass(frozen=True, slots=True)
class HostRow:
    """The fields of ``HostsChanged``."""

    state: str
    owner: str
    reason: str
    failures: int
    paid: int


class HostTable:
    """Holds the run's jobs and hosts. Each change notifies ``changes``.

    Args:
        log: receives every event.
        own: the machines that are the run's with or without a job. The scheduler removes those that it loses.
    """

    def __init__(self, log: Callable[[Event], None], own: Collection[str] = ()) -> None:
        self._log = log
        self._own = own
        self.changes = ConditionSignal()
        self.deadlines = ConditionSignal()
        """Notified when the limit of a job becomes known."""
        self.jobs: dict[str, SubmittedJob] = {}
        self.joined = SubmittedJob(JOINED, "", size=0, started=0.0)
        self.health: defaultdict[str, MachineHealth] = defaultdict(
            MachineHealth, {name: MachineHealth() for name in own}
        )
        self.has_passed = False
        """Whether any host has passed its check."""
        self._published: dict[str, HostRow] = {}

    def slots(self) -> list[HostSlot]:
        return [slot for job in (*self.jobs.values(), self.joined) for slot in job.slots.values()]

    def ready_by_owner(self) -> list[list[ReadyHost]]:
        """Return the healthy hosts that have a session, with one list for each owner."""
        hosts = defaultdict(list)
        for slot in self.slots():
            if slot.host is not None and not slot.bad:
                hosts[slot.owner].append(slot.host)
        return list(hosts.values())

    # Agents ----------------------------------------------------------------------------------------------------------

    def connect(self, job: SubmittedJob, index: int | None, name: str, connection: AgentConnection) -> HostSlot:
        """Record an agent that begins its check. One without an index gets its earlier slot, or a new one."""
        if index is None:
            earlier = (each.index for each in job.slots.values() if each.name == name and each.connection is None)
            index = next(earlier, max([*job.slots, *job.dismissed], default=-1) + 1)
        slot = job.slots.get(index)
        if slot is None or slot.name != name:
            slot = job.slots[index] = HostSlot(name=name, job=job, index=index, owner=job_owner(job.name))
        slot.connection = connection
        slot.host = None
        slot.awaited_until = math.inf
        slot.lost = ""
        self.health[name].down = ""
        self.changes.notify()
        return slot

    def note_ready(self, slot: HostSlot, host: ReadyHost) -> None:
        """Record that a host has passed its check, which ends its exclusion."""
        slot.host = host
        self.has_passed = True
        self.health[slot.name].note_passed_check()
        if now() >= slot.retest_at:
            slot.bad = ""
            self.health[slot.name].reason = ""
        self.changes.notify()

    def disconnect(self, slot: HostSlot, connection: AgentConnection, cause: str) -> bool:
        """Record the end of a connection. Returns False if the slot has none or a newer one by now."""
        if slot.connection is not connection:
            return False
        self._await_agent(slot)
        slot.lost = cause
        return True

    def note_lost(self, slot: HostSlot, cause: str) -> None:
        """Count a lost connection as a failure of the machine."""
        if not slot.bad:
            self.health[slot.name].failures += 1
            self.note_down(slot.name, cause)

    def note_failed_start(self, name: str, reason: str) -> None:
        """Record that an agent could not be started. A machine that has passed a check may only be rebooting."""
        self.note_down(name, reason)
        if not self.health[name].has_passed:
            self.health[name].note_failed_check(reason)

    def note_down(self, name: str, reason: str) -> None:
        if self.health[name].down != reason:
            self.health[name].down = reason
            self.changes.notify()

    def reset(self, slot: HostSlot) -> None:
        """End a host's session. Its agent then kills its processes, reconnects and repeats its check."""
        if (host := slot.host) is not None:
            self._await_agent(slot)
            host.connection.close()

    def _await_agent(self, slot: HostSlot) -> None:
        slot.connection = None
        slot.host = None
        slot.awaited_until = now() + RECONNECT_SECONDS
        self.changes.notify()

    def dismiss(self, slot: HostSlot) -> None:
        """Tell a host's agent to exit, and remove its slot."""
        if (line := slot.connection if slot.host is None else slot.host.connection) is not None:
            line.send(release=True)
            line.close()
        slot.connection = None
        slot.host = None
        slot.job.dismissed.add(slot.index)
        del slot.job.slots[slot.index]
        self.changes.notify()

    # Bad hosts -------------------------------------------------------------------------------------------------------

    def note_fault(self, slot: HostSlot, reason: str) -> None:
        """Exclude a host that has failed its check, until it passes one."""
        slot.bad = reason
        self.health[slot.name].note_failed_check(reason)
        self._exclude([slot.name], reason, is_faulty=True)

    def suspect(self, names: list[str], reason: str, *, longer_each_time: bool = True) -> None:
        """Exclude hosts for a fault that their check may not find. Only a check after a pause can readmit them."""
        names = list(dict.fromkeys(names))
        for health in (self.health[name] for name in names):
            is_repeated = longer_each_time and now() < health.excluded_at + EXCLUSION_SECONDS
            health.pause = min(max(SUSPECT_SECONDS, 2 * health.pause if is_repeated else 0), MAX_SUSPECT_SECONDS)
        for slot in self.slots():
            if slot.name in names:
                slot.bad = reason
                slot.retest_at = now() + self.health[slot.name].pause
        self._exclude(names, reason, is_faulty=False)

    def readmit(self, name: str, reason: str) -> None:
        """End the exclusion of a suspect, unless it has got another reason since."""
        if self.health[name].reason != reason:
            return
        self.health[name].reason = ""
        for slot in self.slots():
            if slot.name == name and slot.bad == reason:
                slot.bad = ""
                slot.retest_at = 0.0
        self.changes.notify()

    def _exclude(self, names: list[str], reason: str, *, is_faulty: bool) -> None:
        if new := [name for name in names if not self.health[name].reason]:
            self._log(HostsLeftOut(hosts=new, reason=reason))
        for health in (self.health[name] for name in names):
            health.reason = reason
            health.is_faulty = is_faulty
            health.excluded_at = now()
        self.changes.notify()

    def excluded(self, within: float = EXCLUSION_SECONDS, *, suspects: bool = True) -> list[str]:
        """Return the hosts that were found bad within the last seconds, and have passed no check since."""
        since = now() - within
        bad = ((name, health) for name, health in self.health.items() if health.reason)
        return [name for name, health in bad if health.excluded_at > since and (suspects or health.is_faulty)]

    # The passing of time ---------------------------------------------------------------------------------------------

    def expire(self) -> float:
        """Remove the hosts that have not reconnected, and retest suspects. Returns when this is next needed."""
        time = now()
        due = math.inf
        for slot in self.slots():
            if slot.is_lent:
                continue
            if slot.awaited_until <= time:
                del slot.job.slots[slot.index]
                self.health[slot.name].down = slot.lost or "it has not reconnected"
                continue
            if slot.bad and slot.retest_at <= time:
                self.reset(slot)
            due = min(due, slot.awaited_until, slot.retest_at if slot.retest_at > time else math.inf)
        return due

    def publish(self) -> None:
        """Log the rows that have changed."""
        slots = defaultdict(list)
        for slot in self.slots():
            slots[slot.name].append(slot)
        excluded = set(self.excluded())
        changed = defaultdict(list)
        for name in self.health:
            row = self._row(name, slots[name], is_excluded=name in excluded)
            if self._published.get(name) != row:
                self._published[name] = row
                changed[row].append(name)
        for row, names in changed.items():
            self._log(HostsChanged(hosts=names, **asdict(row)))

    def _row(self, name: str, slots: list[HostSlot], *, is_excluded: bool) -> HostRow:
        health = self.health[name]
        paid = len(slots) or int(name in self._own)
        for slot in slots:
            if slot.is_lent and not (slot.bad or slot.lost):
                return HostRow("lent", slot.owner, "", health.failures, paid)
        if is_excluded:
            return HostRow("bad", "", health.reason, health.failures, paid)
        if not paid:
            return HostRow("released", "", health.down, health.failures, paid)
        if health.down:
            return HostRow("down", "", health.down, health.failures, paid)
        is_checking = any(slot.host is None for slot in slots)
        return HostRow("checking" if is_checking else "free", "", "", health.failures, paid)
