"""A run's jobs at the scheduler: submission, waiting in the queue, faulty hosts and time limits."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import Event, HostsAwaited, HostsLeftOut, HostsLent
from monarch_titan.control.tasks import ConditionSignal
from monarch_titan.control.timeouts import RECONNECT_SECONDS, REPLACEMENT_SECONDS
from monarch_titan.launch.agent_connection import (
    Host,
    Job,
    describe_gpus,
)
from monarch_titan.launch.contracts import CommandFailed, JobEnded, Scheduler

AGENT = [sys.executable, "-m", "monarch_titan.actors.host_agent"]
"""Command of the host agent. All hosts have the same paths as the controller."""

POLL_SECONDS = 2.0
"""Interval at which the scheduler is asked why a job is pending."""


RENEWAL_WINDOW = 0.5, 0.9
"""Fractions of a job's time between which its replica moves to a new job. Jobs that started together must not end
together, because a replica that moves heals from the others."""


def agent_command(folder: Path, job: str) -> list[str]:
    """Return the command that each host of a job runs."""
    return [*AGENT, str(folder), job]


class HostFaulty(JobEnded):
    """A host failed the GPU check for the first time, so the job is resubmitted without it."""


class HostsUnfit(LaunchError):
    """The hosts cannot train this run, and other hosts would fail in the same way."""


class JobQueue:
    """Submits and cancels jobs, and waits for their hosts.

    Args:
        jobs: the run's jobs by name, shared with the caller, which enters the hosts that connect.
        changes: notified when a job's hosts change.
        hosts: hosts per job.
        save: records ``jobs`` for a restarted controller.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        folder: Path,
        jobs: dict[str, Job],
        changes: ConditionSignal,
        *,
        hosts: int,
        save: Callable[[], None],
        log: Callable[[Event], None],
    ) -> None:
        self._scheduler, self._folder, self._jobs, self._changes = scheduler, folder, jobs, changes
        self._hosts_per_job, self._save, self._log = hosts, save, log
        self._has_allocated = False
        self._excluded: dict[str, str] = {}
        """Name of an excluded host -> reason."""

    async def allocate(self, name: str) -> tuple[Job, list[Host]]:
        """Return the hosts of an idle job, or submit a new job and wait for its hosts."""
        while True:
            with contextlib.suppress(HostFaulty):
                return await self._try_allocate(name)

    async def _try_allocate(self, name: str) -> tuple[Job, list[Host]]:
        while (job := next((job for job in self._jobs.values() if not job.allocated), None)) is not None:
            job.allocated = True
            with contextlib.suppress(LaunchError, JobEnded, TimeoutError):
                async with asyncio.timeout(RECONNECT_SECONDS if job.lost else None):
                    return await self._wait_for_hosts(job)
            await self.cancel(job)
        if self._excluded:
            try:
                async with asyncio.timeout(REPLACEMENT_SECONDS):
                    return await self._wait_for_hosts(await self._submit(name))
            except HostsUnfit:
                raise
            except (LaunchError, TimeoutError):
                self._excluded.clear()  # excluded hosts are better than none
        try:
            return await self._wait_for_hosts(await self._submit(name))
        except LaunchError as error:
            if self._has_allocated:  # the same request worked before, so the obstacle may be removed
                raise JobEnded(str(error)) from error
            raise

    async def _submit(self, name: str) -> Job:
        name = next(
            each for each in (name, *(f"{name}-{suffix}" for suffix in range(2, 10**6))) if each not in self._jobs
        )
        number = await self._scheduler.submit(
            name, self._hosts_per_job, agent_command(self._folder, name), list(self._excluded)
        )
        job = self._jobs[name] = Job(name, number, allocated=True)
        self._save()
        return job

    async def _wait_for_hosts(self, job: Job) -> tuple[Job, list[Host]]:
        """Wait until all hosts of a job are ready. Cancels the job if that fails."""
        logged_reason, polls = None, 0
        try:
            while not (hosts := job.ready_hosts(self._hosts_per_job)):
                if job.unfit is not None:
                    raise HostsUnfit(job.unfit)
                if job.faulty is not None:
                    raise self._faulty_host_error(*job.faulty)
                try:
                    reason = await self._scheduler.pending_reason(job.number) or "its hosts are starting"
                except CommandFailed as failure:
                    reason = str(failure)
                except JobEnded as ended:
                    raise JobEnded(f"{ended}, log: hosts/{job.name}.log") from ended
                polls += 1
                if polls > 1 and reason != logged_reason:
                    logged_reason = reason
                    self._log(HostsAwaited(job=job.name, number=job.number, reason=reason))
                settled = lambda: bool(job.unfit or job.faulty or job.ready_hosts(self._hosts_per_job))  # noqa: E731
                await self._changes.until(settled, within=POLL_SECONDS)
        except BaseException:
            await self.cancel(job)
            raise
        self._has_allocated = True
        names, devices = [host.name for host in hosts], [describe_gpus(host.devices) for host in hosts]
        self._log(HostsLent(job=job.name, number=job.number, hosts=names, devices=devices))
        return job, hosts

    def _faulty_host_error(self, host: str, cause: str) -> Exception:
        """Exclude a faulty host and return the error for its allocation.

        If two hosts fail in the same way and none has passed, the run asks for too much, and the error is permanent.
        """
        same_fault = [name for name, reason in self._excluded.items() if reason == cause and name != host]
        if same_fault and not self._has_allocated:
            return HostsUnfit(f"hosts {same_fault[0]} and {host}: {cause}")
        known = host in self._excluded
        self.exclude([host], cause)
        return (JobEnded if known else HostFaulty)(f"host {host}: {cause}")

    def exclude(self, hosts: list[str], reason: str) -> None:
        """Exclude hosts from future jobs."""
        if new := [host for host in hosts if host not in self._excluded]:
            self._excluded |= dict.fromkeys(new, reason)
            self._log(HostsLeftOut(hosts=new, reason=reason))

    async def near_time_limit(self, job: Job) -> float:
        """Wait until a successor is ready or the replica has to leave without one. Return the job's seconds left."""
        left = await self._seconds_left(job)
        limit = asyncio.get_running_loop().time() + left
        allocated = [each for each in self._jobs.values() if each.allocated]
        first, last = RENEWAL_WINDOW
        slot = left * (last - first) / len(allocated)
        await asyncio.sleep(left * first + slot * allocated.index(job))
        with contextlib.suppress(Exception):  # the replica has to leave even without a successor
            async with asyncio.timeout(slot):
                if (successor := job.successor) is None:
                    successor = job.successor = await self._submit(job.name.partition("-")[0])
                    successor.allocated = False
                await self._changes.until(lambda: bool(successor.ready_hosts(self._hosts_per_job)))
        return limit - asyncio.get_running_loop().time()

    async def _seconds_left(self, job: Job) -> float:
        """Return the time until the job's limit. Never returns for a job without a limit."""
        while True:
            with contextlib.suppress(CommandFailed):
                left = await self._scheduler.seconds_left(job.number)
                return await asyncio.Future() if left is None else left
            await asyncio.sleep(POLL_SECONDS)

    async def cancel(self, job: Job) -> None:
        if self._jobs.pop(job.name, None) is None:
            return
        self._save()
        for host in filter(None, job.hosts.values()):
            host.connection.send(release=True)
        with contextlib.suppress(Exception):  # agents without a controller exit by themselves
            await self._scheduler.cancel(job.number)
