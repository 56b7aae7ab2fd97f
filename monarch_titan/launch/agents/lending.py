"""Lends the table's free hosts to replicas and spares, and keeps as many hosts as the run needs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from monarch_titan.launch.agents.host_table import HostSlot, HostTable, SubmittedJob, now
from monarch_titan.launch.agents.job_queue import JobOrder, JobQueue
from monarch_titan.runtime.tasks import cancel
from monarch_titan.runtime.timeouts import COPY_HOLD_SECONDS, GATHER_SECONDS, NEXT_REQUEST_SECONDS, SETTLE_SECONDS

EXTRA = "extra"
"""The owner of the jobs for ``monarch.extra_hosts``."""

OLD = 0.9
"""Fraction of a job's time limit after which its hosts are no longer lent: a start would not be worth it."""


@dataclass(eq=False, slots=True)
class HostRequest:
    """A replica or spare that waits for hosts."""

    name: str
    since: float = field(default_factory=now)
    result: asyncio.Future[list[HostSlot]] = field(default_factory=asyncio.Future)


class HostLender:
    """Matches requests with free hosts after each change of the table.

    Args:
        size: the hosts of a replica.
        extra: ``monarch.extra_hosts``.
    """

    def __init__(self, table: HostTable, queue: JobQueue, size: int, extra: int) -> None:
        self._table = table
        self._queue = queue
        self._size = size
        self._own_extra = extra
        self.lacking = 0
        """The hosts that each replica has fewer than it should. The run asks for them as for extra hosts."""
        self._requests: list[HostRequest] = []
        self._expected: dict[str, float] = {}
        """Replica or spare -> the time until which free hosts are kept for its next request."""
        self.moving: list[str] = []
        """The replicas that need new hosts, because their current hosts are near their time limit."""
        self.holds_copies = False
        """Whether the hosts of a replica keep each other's copies in memory."""
        self.min_replicas = 1
        """Number of replicas that must keep training while another replica moves."""
        self._keeping: asyncio.Task[None] | None = None

    async def lend(self, name: str) -> list[HostSlot]:
        """Wait for the hosts of a replica. Raises the error of a failed job, unless ``JobQueue.is_patient()``."""
        self._keeping = self._keeping or asyncio.create_task(self._keep())
        self._expected.pop(name, None)
        self._requests.append(request := HostRequest(name))
        self._table.changes.notify()
        try:
            await asyncio.wait([request.result, self._keeping], return_when=asyncio.FIRST_COMPLETED)
            if not request.result.done():
                self._keeping.result()
            return request.result.result()
        except asyncio.CancelledError:
            if request.result.done() and request.result.exception() is None:
                self.take_back(request.result.result())
            raise
        finally:
            self._requests.remove(request)
            self._table.changes.notify()

    def take_back(self, slots: list[HostSlot]) -> None:
        for slot in slots:
            slot.is_lent = False
            self._table.reset(slot)
        self._table.changes.notify()

    def expect(self, name: str) -> None:
        """Keep free hosts for a replica or spare that is about to ask for them."""
        self._expected[name] = now() + NEXT_REQUEST_SECONDS

    def hand_over(self, slots: list[HostSlot], name: str) -> None:
        """Make the hosts of a spare those of a replica."""
        self.expect(slots[0].owner)
        self._expected.pop(name, None)
        for slot in slots:
            slot.owner = name
        self._table.changes.notify()

    async def stop(self) -> None:
        if self._keeping is not None:
            await cancel(self._keeping)
            self._keeping = None

    async def _keep(self) -> None:
        changes = self._table.changes
        while True:
            await asyncio.sleep(SETTLE_SECONDS)
            due = self._table.expire()
            self._report_errors()
            self._retire_jobs()
            self._serve()
            self._order_hosts()
            self._return_hosts()
            self._table.publish()
            await changes.next(within=min([due, *self._later_times()]) - now())

    def _later_times(self) -> Iterator[float]:
        """Yield the times at which a decision may change by itself."""
        time = now()
        jobs = (each for job in self._table.jobs.values() for each in (job.time_at(OLD), job.kept_until))
        gathered = (request.since + GATHER_SECONDS for request in self._requests)
        yield from (each for each in (*jobs, *gathered, *self._expected.values()) if each > time)

    def _waiting(self) -> list[HostRequest]:
        """Return the open requests: replicas before spares, and the oldest first."""
        requests = (request for request in self._requests if not request.result.done())
        return sorted(requests, key=lambda request: request.name.startswith("spare"))

    def _free(self) -> list[HostSlot]:
        return [slot for slot in self._table.slots() if slot.is_free]

    def _report_errors(self) -> None:
        for owner, error in self._queue.take_errors():
            for request in self._waiting():
                if request.name == owner:
                    self.expect(owner)
                    request.result.set_exception(error)

    # Lending ---------------------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        if not (waiting := self._waiting()):
            return
        free = [slot for slot in self._free() if not slot.lost]
        if not self._queue.mixes_jobs:
            counts = Counter(slot.job for slot in free)
            free = [slot for slot in free if counts[slot.job] >= self._size]
        own = Counter(slot.owner for slot in free)
        # The ranks of a replica should be neighbours. So its hosts are not scattered while the others start.
        gathering = {request.name for request in waiting if now() < request.since + GATHER_SECONDS}
        if any(not request.name.startswith("spare") for request in waiting):
            gathering = {name for name in gathering if not name.startswith("spare")}
        for request in sorted(waiting, key=lambda each: (each.name.startswith("spare"), -own[each.name])):
            allowed = [slot for slot in free if slot.owner == request.name or slot.owner not in gathering]
            if len(allowed) < self._size:
                continue
            chosen = self._best(request.name, allowed)
            free = [slot for slot in free if slot not in chosen]
            if all(slot.host is not None for slot in chosen):
                request.result.set_result(_lent_to(request.name, chosen))

    def _best(self, name: str, free: list[HostSlot]) -> list[HostSlot]:
        """Prefer the replica's last hosts, which have its copies, then few jobs, and then few failures."""
        last = [slot for slot in free if slot.owner == name and slot.position is not None][: self._size]
        missing = self._size - len(last)
        counts = Counter(slot.job for slot in free)
        order = {job: number for number, job in enumerate(counts)}

        def rank(slot: HostSlot) -> tuple[float, ...]:
            job = slot.job
            failures = self._table.health[slot.name].failures if self._queue.mixes_jobs else 0
            return -min(counts[job], missing), slot.owner != name, -job.deadline, failures, order[job], slot.index

        return last + sorted((slot for slot in free if slot not in last), key=rank)[:missing]

    def can_move(self, name: str) -> bool:
        """Return whether enough young hosts are ready for a replica in ``moving``, and for all requests ahead of it.

        A host is young during the first half of its job's time limit.
        """
        time = now()
        young = sum(slot.host is not None and time < slot.job.time_at(0.5) for slot in self._free())
        replicas = [request for request in self._waiting() if not request.name.startswith("spare")]
        expected = [each for each, until in self._expected.items() if until > time and each != name]
        return young >= self._size * (len(replicas) + len(expected) + self.moving.index(name) + 1)

    # More hosts ------------------------------------------------------------------------------------------------------

    @property
    def _extra(self) -> int:
        if not self.lacking:
            return self._own_extra
        owners = {slot.owner for slot in self._table.slots() if slot.is_lent}
        owners |= {request.name for request in self._requests}
        owners |= {name for name, until in self._expected.items() if until > now()}
        return self._own_extra + self.lacking * len(owners)

    def _supply(self) -> int:
        return len(self._free()) + sum(order.size for order in self._queue.orders)

    def _order_hosts(self) -> None:
        queue = self._queue
        waiting = [request.name for request in self._waiting()]
        free = self._free()
        have = Counter(slot.owner for slot in free)
        for order in queue.orders:
            have[order.owner] += order.size
        missing = self._size * len(waiting + self.moving) - have.total()
        if not waiting and self.moving:
            missing += min(self._extra, have[EXTRA])
        for name in waiting + self.moving:
            if (count := min(missing, self._size - have[name])) > 0:
                missing -= queue.order(name, count, reports_errors=name in waiting)
        if waiting and queue.mixes_jobs:
            # A larger job could wait for ever on a cluster that has just the hosts that one replica lacks.
            lacking = self._size - len(free)
            coming = sum(order.size for order in queue.orders if order.size <= lacking)
            if lacking > coming:
                queue.order(waiting[0], lacking - coming, reports_errors=True)
        if not waiting and self._table.has_passed:  # an extra host must not take what a replica's job waits for
            for _ in range(self._size * len(self.moving) + self._extra - self._supply()):
                queue.order(EXTRA, 1, reports_errors=False)

    # Fewer hosts -----------------------------------------------------------------------------------------------------

    def _retire_jobs(self) -> None:
        time = now()
        for job in self._table.jobs.values():
            if job.started is None or job.is_retired:
                continue
            job.is_retired = time >= job.time_at(OLD)
            if not self._queue.mixes_jobs and sum(not slot.bad for slot in job.slots.values()) != self._size:
                job.is_retired = True
                if self.holds_copies and 0 < len(job.slots) < self._size:
                    job.kept_until = time + COPY_HOLD_SECONDS

    def _return_hosts(self) -> None:
        queue = self._queue
        time = now()
        idle = [job for job in self._table.jobs.values() if job.started is not None and not _is_used(job)]
        for job in idle:
            is_retested_here = queue.has_own_hosts and job.slots
            if not (_free_in(job) or is_retested_here) and time >= job.kept_until:
                queue.cancel(job)
        waiting = [request.name for request in self._waiting()]
        if waiting and queue.mixes_jobs:
            return
        expected = [name for name, until in self._expected.items() if until > time]
        needy = {*waiting, *expected, *self.moving}
        surplus = self._supply() - self._extra - self._size * len(needy)
        for order in _least_promising_first(queue.orders, needy):
            if order.size <= surplus:
                surplus -= order.size
                queue.withdraw(order)
        for job in sorted(idle, key=lambda job: (job.deadline, -self._failures_in(job))):
            if 0 < (count := _free_in(job)) <= surplus:
                surplus -= count
                queue.cancel(job)
        if queue.frees_single_hosts:
            self._dismiss_single_hosts(surplus)

    def _dismiss_single_hosts(self, surplus: int) -> None:
        slots = [slot for job in self._table.jobs.values() if job.started is not None for slot in job.slots.values()]
        bad = [slot for slot in slots if slot.bad and not slot.is_lent]
        free = [slot for slot in slots if slot.is_free]
        for slot in bad + free[: max(0, surplus)]:
            self._table.dismiss(slot)

    def _failures_in(self, job: SubmittedJob) -> int:
        return sum(self._table.health[slot.name].failures for slot in job.slots.values())


def _is_used(job: SubmittedJob) -> bool:
    return any(slot.is_lent for slot in job.slots.values())


def _free_in(job: SubmittedJob) -> int:
    return sum(slot.is_free for slot in job.slots.values())


def _least_promising_first(orders: list[JobOrder], needy: set[str]) -> list[JobOrder]:
    newest_first = reversed(orders)
    return sorted(newest_first, key=lambda order: order.owner in needy)


def _lent_to(name: str, slots: list[HostSlot]) -> list[HostSlot]:
    """Mark hosts as lent, and return them in the order of the ranks. A replica's last hosts keep their places."""
    kept = {slot.position: slot for slot in slots if slot.owner == name and slot.position is not None}
    others = (slot for slot in slots if slot not in kept.values())
    ordered = [kept.get(position) or next(others) for position in range(len(slots))]
    for position, slot in enumerate(ordered):
        slot.owner = name
        slot.position = position
        slot.is_lent = True
    return ordered
