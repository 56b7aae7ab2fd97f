"""A run's jobs at the scheduler: submission, waiting in the queue, and cancellation."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import secrets
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import (
    Event,
    HostsAwaited,
    JobNotCancelled,
    JobsAwaited,
)
from monarch_titan.errors import reason_of
from monarch_titan.launch.agents.host_table import HostTable, SubmittedJob, now
from monarch_titan.launch.contracts import (
    CommandFailed,
    HostUnreachable,
    JobEnded,
    NoCapacity,
    OneAllocation,
    Scheduler,
    job_log,
    job_owner,
    poll_interval,
)
from monarch_titan.runtime.tasks import cancel, finish_uncancelled, first_result
from monarch_titan.runtime.timeouts import (
    CANCEL_SECONDS,
    COMMAND_SECONDS,
    GPU_CHECK_SECONDS,
    MAX_RETRY_SECONDS,
    NODE_RETRY_SECONDS,
    POLL_SECONDS,
    RECONNECT_SECONDS,
    REJOIN_SECONDS,
    REPLACEMENT_SECONDS,
    RESUBMIT_SECONDS,
    RETRY_SECONDS,
    SCHEDULER_SECONDS,
    SETTLE_SECONDS,
)

T = TypeVar("T")

AGENT = [sys.executable, "-m", "monarch_titan.host.host_agent"]
"""Command of the host agent. All hosts have the same paths as the controller."""

CANCEL_ATTEMPTS = 13
"""Attempts to cancel a job. The agents of a job that remains are released when they connect."""

RECENT_WAITS = 16
"""Number of recent jobs from which the usual wait in the queue is taken."""


def agent_command(folder: Path, job: str) -> list[str]:
    """Return the command that each host of a job runs."""
    return [*AGENT, str(folder), job]


def mixes_jobs(scheduler: Scheduler, extra: int) -> bool:
    """Return whether a replica may have hosts of several jobs. Otherwise the scheduler places each as a whole."""
    return hasattr(scheduler, "own_hosts") or getattr(scheduler, "frees_single_hosts", False) or extra > 0


def growing_waits(first: float) -> Iterator[float]:
    """Yield waits in seconds that double up to ``MAX_RETRY_SECONDS``."""
    while True:
        yield first
        first = min(2 * first, MAX_RETRY_SECONDS)


async def _bounded(call: Awaitable[T]) -> T:
    """Await a call to a scheduler. Raises CommandFailed if it takes too long."""
    limit = asyncio.timeout(SCHEDULER_SECONDS)
    try:
        async with limit:
            return await call
    except TimeoutError as error:
        silent = f"the scheduler did not answer within {SCHEDULER_SECONDS:g} s"
        raise CommandFailed(silent if limit.expired() else reason_of(error)) from None


class HostFaulty(JobEnded):
    """A host failed the GPU check for the first time, so the job is resubmitted without it."""


class HostsUnfit(LaunchError):
    """The hosts cannot train this run, and other hosts would fail in the same way."""


@dataclass(eq=False, slots=True)
class JobOrder:
    """The need for one more job. Jobs are submitted until one has started."""

    owner: str
    """The replica or spare after which the jobs are named. Their hosts may be lent to any replica or spare."""
    size: int
    reports_errors: bool
    task: asyncio.Task[None] = field(init=False)
    is_filled: bool = False


class JobQueue:
    """Adds jobs to the table, and cancels them.

    Args:
        hosts: the hosts of a replica.
        extra: ``monarch.extra_hosts``.
        save: records the jobs for a restarted controller.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        folder: Path,
        table: HostTable,
        *,
        hosts: int,
        extra: int,
        save: Callable[[], None],
        log: Callable[[Event], None],
    ) -> None:
        self._scheduler = scheduler
        self._folder = folder
        self._table = table
        self._save = save
        self._log = log
        self.has_own_hosts = hasattr(scheduler, "own_hosts")
        self.frees_single_hosts: bool = getattr(scheduler, "frees_single_hosts", False)
        self.mixes_jobs = mixes_jobs(scheduler, extra)
        self._largest = 1 if self.has_own_hosts else hosts
        self.is_patient: Callable[[], bool] = lambda: False
        """Returns whether failed jobs are repeated for ever, instead of failing their replica."""
        self.submitting: set[str] = set()
        """Names of the jobs whose submission is not answered yet. Their hosts may connect already."""
        self.waits: deque[float] = deque(maxlen=RECENT_WAITS)
        self._orders: list[JobOrder] = []
        self._errors: list[tuple[str, Exception]] = []
        self._reasons: dict[str, set[str]] = {}
        """Owner -> the reasons for its present wait that were logged."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._cancellations: dict[asyncio.Task[None], SubmittedJob] = {}
        self._closing = False
        self._keeps_jobs = False

    @property
    def orders(self) -> list[JobOrder]:
        return [order for order in self._orders if not order.is_filled]

    def order(self, owner: str, hosts: int, *, reports_errors: bool) -> int:
        """Ask for at least this many hosts, and return their number."""
        size = min(hosts, self._largest) if self.mixes_jobs else self._largest
        orders = [JobOrder(owner, size, reports_errors) for _ in range(0, hosts, size)]
        for order in orders:
            self._begin(order, self._fill(order))
        return size * len(orders)

    def adopt(self, name: str, number: str) -> None:
        """Wait for a job of the previous controller."""

        async def wait() -> None:
            try:
                await self._wait_for_hosts(order, job, is_adopted=True)
            except (LaunchError, JobEnded) as error:
                self._note_wait(order.owner, number, str(error))

        job = self._table.jobs[name] = SubmittedJob(name, number, self._largest)
        order = JobOrder(job_owner(name), job.size, reports_errors=False)
        self._begin(order, wait())

    def _begin(self, order: JobOrder, work: Coroutine[Any, Any, None]) -> None:
        self._orders.append(order)
        order.task = self._in_background(work)
        order.task.add_done_callback(lambda _: self.withdraw(order))

    def withdraw(self, order: JobOrder) -> None:
        """End an order, and cancel its jobs that have not started."""
        if order in self._orders:
            self._orders.remove(order)
            order.task.cancel()
            if all(each.owner != order.owner for each in self._orders):
                self._reasons.pop(order.owner, None)
            self._table.changes.notify()

    def take_errors(self) -> list[tuple[str, Exception]]:
        """Return the owners and errors of the orders that have failed since the last call."""
        errors = self._errors
        self._errors = []
        return errors

    def _in_background(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    def _note_wait(self, owner: str, number: str, reason: str) -> None:
        if reason not in (logged := self._reasons.setdefault(owner, set())):
            logged.add(reason)
            self._log(HostsAwaited(job=owner, number=number, reason=reason))

    # Filling an order ------------------------------------------------------------------------------------------------

    async def _fill(self, order: JobOrder) -> None:
        waits = itertools.chain([0.0], growing_waits(RESUBMIT_SECONDS))
        for attempt in itertools.count():
            try:
                if self.has_own_hosts:  # the hosts take turns, so that each is retested
                    return await self._request(order, () if attempt else self._table.excluded())
                return await self._avoid_bad_hosts(order)
            except HostFaulty:
                continue
            except Exception as error:  # noqa: BLE001 (another package's scheduler has errors of its own)
                if order.reports_errors and not (self.is_patient() or isinstance(error, NoCapacity)):
                    # If a job has started before, the obstacle may be removed.
                    is_temporary = isinstance(error, LaunchError) and self.waits
                    self._errors.append((order.owner, JobEnded(str(error)) if is_temporary else error))
                    return None
                self._note_wait(order.owner, "", reason_of(error))
            await asyncio.sleep(min(next(waits), self._longest_wait()))

    def _longest_wait(self) -> float:
        """Return the pause between two jobs of an order. Each of the run's own hosts gets its turn in time."""
        if not self.has_own_hosts:
            return MAX_RETRY_SECONDS
        out = sum(bool(health.down or health.reason) for health in self._table.health.values())
        turn = NODE_RETRY_SECONDS if isinstance(self._scheduler, OneAllocation) else MAX_RETRY_SECONDS
        return max(RETRY_SECONDS, turn * len(self._orders) / max(1, out))

    async def _avoid_bad_hosts(self, order: JobOrder) -> None:
        """Get a job without bad hosts or, if the scheduler has no others, with as few as possible."""
        table = self._table
        for exclude in filter(None, dict.fromkeys(map(tuple, (table.excluded(), table.excluded(suspects=False))))):
            try:
                return await first_result(self._request(order, exclude), self._retest(order))
            except HostsUnfit:
                raise
            except LaunchError:
                continue
        return await self._request(order, ())

    async def _retest(self, order: JobOrder) -> None:
        """While the first job keeps its place in the queue, try a second one on hosts that may be repaired."""
        await asyncio.sleep(REPLACEMENT_SECONDS)
        while True:
            exclude = self._table.excluded(REPLACEMENT_SECONDS, suspects=False)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPLACEMENT_SECONDS if exclude else None):
                    with contextlib.suppress(LaunchError, JobEnded):
                        return await self._request(order, exclude)
                if set(self._table.excluded(REPLACEMENT_SECONDS, suspects=False)) <= set(exclude):
                    await asyncio.sleep(REPLACEMENT_SECONDS)

    async def _request(self, order: JobOrder, exclude: Sequence[str]) -> None:
        known = self._table.excluded(suspects=False)
        await self._wait_for_hosts(order, await self._submit(order, exclude), known)

    async def _submit(self, order: JobOrder, exclude: Sequence[str]) -> SubmittedJob:
        """Submit a job, and retry for as long as the scheduler's refusal is temporary."""
        waits = growing_waits(RETRY_SECONDS)
        while True:
            submission = asyncio.create_task(self._submit_once(order, exclude))
            try:
                return await asyncio.shield(submission)
            except asyncio.CancelledError:
                with contextlib.suppress(Exception):  # the job may exist already, and only its id can cancel it
                    await finish_uncancelled(asyncio.wait_for(submission, COMMAND_SECONDS))
                    self.cancel(submission.result())
                raise
            except (CommandFailed, NoCapacity) as refusal:
                self._note_wait(order.owner, "", str(refusal))
            await asyncio.sleep(next(waits))

    async def _submit_once(self, order: JobOrder, exclude: Sequence[str]) -> SubmittedJob:
        # A submission that fails may still start hosts. Their job's name is then unknown, so they are released.
        name = f"{order.owner}-{secrets.token_hex(3)}"
        command = agent_command(self._folder, name)
        if self._cancellations:  # the new job may need their hosts or their quota
            await asyncio.wait(self._cancellations, timeout=CANCEL_SECONDS)
        self.submitting.add(name)
        try:
            number = await _bounded(self._scheduler.submit(name, order.size, command, exclude))
        finally:
            self.submitting.remove(name)
        job = self._table.jobs[name] = SubmittedJob(name, number, order.size)
        self._save()
        return job

    async def _wait_for_hosts(
        self, order: JobOrder, job: SubmittedJob, known_faults: Sequence[str] = (), *, is_adopted: bool = False
    ) -> None:
        """Wait until all hosts of a job have been checked, and let the table lend them. Cancels a job that fails."""
        changes = self._table.changes
        is_overdue = False

        def is_checked() -> bool:
            slots = job.slots.values()
            is_over = is_overdue or len(slots) >= job.size or not self._can_start(job)
            return job.unfit is not None or (is_over and all(slot.host or slot.bad for slot in slots))

        async def checked() -> None:
            nonlocal is_overdue
            if is_adopted or (self.mixes_jobs and job.size > 1):  # the job may run with fewer hosts than expected
                await changes.until(lambda: bool(job.slots or job.unfit))
                was_running = is_adopted and now() < began + RECONNECT_SECONDS
                await changes.until(is_checked, within=RECONNECT_SECONDS if was_running else REPLACEMENT_SECONDS)
                is_overdue = True
                job.size = len(job.slots)
            await changes.until(is_checked)

        began = now()
        try:
            try:
                await first_result(checked(), self._poll(job))
            except (LaunchError, JobEnded):
                # The scheduler also reports a host that the previous controller has lost. The others are still of use.
                may_go_on = is_adopted and self.frees_single_hosts
                if not (may_go_on and await changes.until(lambda: bool(job.slots), within=REJOIN_SECONDS)):
                    raise
                await checked()
            if job.unfit is not None:
                raise HostsUnfit(job.unfit)
            if not self._can_start(job):
                raise await self._faulty_host_error(job, known_faults)
        except BaseException:
            self.cancel(job)
            raise
        job.started = now()
        order.is_filled = True
        self.waits.append(now() - began)
        self._in_background(self._read_deadline(job))
        changes.notify()

    def _can_start(self, job: SubmittedJob) -> bool:
        """Return whether a job is of use despite the hosts that have failed their check."""
        return sum(bool(slot.bad) for slot in job.slots.values()) < (max(1, job.size) if self.mixes_jobs else 1)

    async def _poll(self, job: SubmittedJob) -> None:
        """Keep logging why a job has no hosts yet. Never returns; raises if the job has ended or can never start."""
        began = now()
        await self._pending_reason(job)
        while True:
            await asyncio.sleep(poll_interval(now() - began))
            self._note_wait(job_owner(job.name), job.number, await self._pending_reason(job))

    async def _pending_reason(self, job: SubmittedJob) -> str:
        try:
            return await _bounded(self._scheduler.pending_reason(job.number)) or "its hosts are starting"
        except CommandFailed as failure:
            return str(failure)
        except JobEnded as ended:
            if isinstance(ended, HostUnreachable):
                self._table.note_failed_start(ended.host, ended.reason)
            if isinstance(ended, NoCapacity) or not os.path.exists(self._folder / job_log(job.name)):
                raise
            raise JobEnded(f"{ended}, log: {job_log(job.name)}") from ended

    async def _faulty_host_error(self, job: SubmittedJob, known_faults: Sequence[str]) -> Exception:
        """Return the error of a job with a faulty host.

        If two hosts fail in the same way and none has passed, the run asks for too much, and the error is permanent.
        """
        slot = min((slot for slot in job.slots.values() if slot.bad), key=lambda slot: slot.name in known_faults)
        same = [name for name, health in self._table.health.items() if health.reason == slot.bad and name != slot.name]
        if same and not await self._any_host_passes():
            return HostsUnfit(f"hosts {same[0]} and {slot.name}: {slot.bad}")
        return (JobEnded if slot.name in known_faults else HostFaulty)(f"host {slot.name}: {slot.bad}")

    async def _any_host_passes(self) -> bool:
        """Return whether any host has passed its check.

        Waits for the checks that are running, because a check fails sooner than it passes.
        """
        table = self._table
        await table.changes.until(
            lambda: table.has_passed or all(slot.bad for slot in table.slots()), within=GPU_CHECK_SECONDS
        )
        return table.has_passed

    # Running jobs ----------------------------------------------------------------------------------------------------

    async def _read_deadline(self, job: SubmittedJob) -> None:
        for wait in growing_waits(RETRY_SECONDS):
            with contextlib.suppress(CommandFailed):
                if job.name in self._table.jobs and (left := await _bounded(self._scheduler.seconds_left(job.number))):
                    job.deadline = now() + left
                    self._table.deadlines.notify()
                    self._table.changes.notify()
                return
            await asyncio.sleep(wait)

    def ask_about(self, job: SubmittedJob) -> None:
        """Wait no longer for the lost hosts of a job once the scheduler says that they have ended."""

        async def ask() -> None:
            await asyncio.sleep(SETTLE_SECONDS)  # the replica's failure is logged first
            try:
                while any(slot.lost for slot in job.slots.values()):
                    await self._pending_reason(job)
                    await asyncio.sleep(POLL_SECONDS)
            except (LaunchError, JobEnded) as ended:
                for slot in (slot for slot in job.slots.values() if slot.lost):
                    slot.awaited_until = now()
                    self._note_wait(slot.owner, job.number, str(ended))
                self._table.changes.notify()

        if job.number:
            self._in_background(ask())

    # Cancellation ----------------------------------------------------------------------------------------------------

    def cancel(self, job: SubmittedJob) -> None:
        """Release a job's hosts, and cancel it in the background."""
        if self._keeps_jobs or self._table.jobs.pop(job.name, None) is None:
            return
        self._save()
        for slot in list(job.slots.values()):
            self._table.dismiss(slot)
        self._cancellations[cancellation := asyncio.create_task(self._cancel_at_scheduler(job))] = job
        cancellation.add_done_callback(self._cancellations.pop)

    async def close(self, *, keep_jobs: bool = False) -> None:
        """Cancel all jobs, and wait up to ``SCHEDULER_SECONDS`` for these cancellations and earlier ones."""
        self._closing = True
        self._keeps_jobs = keep_jobs
        self._table.changes.notify()
        try:
            for job in list(self._table.jobs.values()):
                self.cancel(job)
            await cancel(*self._tasks)
            for job in list(self._table.jobs.values()):  # those whose submission was under way
                self.cancel(job)
            if self._cancellations:
                await asyncio.wait(self._cancellations, timeout=CANCEL_SECONDS)
            if numbers := [job.number for task, job in self._cancellations.items() if not task.done()]:
                self._log(JobsAwaited(numbers=numbers))
                await asyncio.wait(self._cancellations, timeout=SCHEDULER_SECONDS - CANCEL_SECONDS)
        finally:
            await cancel(*self._cancellations)

    async def _cancel_at_scheduler(self, job: SubmittedJob) -> None:
        """Repeat a cancellation while its errors are temporary. Report a job that may remain, also if interrupted."""
        reason = "the scheduler has not answered"
        try:
            for wait in itertools.islice(growing_waits(RETRY_SECONDS), CANCEL_ATTEMPTS):
                try:
                    with contextlib.suppress(JobEnded):
                        await _bounded(self._scheduler.cancel(job.number))
                    reason = ""
                    return
                except (CommandFailed, OSError) as error:
                    reason = reason_of(error)
                await asyncio.sleep(RETRY_SECONDS)
                await self._table.changes.until(lambda: self._closing, within=wait - RETRY_SECONDS)
        except Exception as error:  # noqa: BLE001 (another package's scheduler has errors of its own)
            reason = reason_of(error)
        finally:
            if reason:
                self._log(JobNotCancelled(number=job.number, reason=reason))
