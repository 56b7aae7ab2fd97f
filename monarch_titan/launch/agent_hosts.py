"""Lends hosts that call the controller once their scheduler has started them: the same for every scheduler."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hmac
import os
import secrets
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan import upstream
from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import Event, HostsAwaited, HostsLeftOut, HostsLent
from monarch_titan.control.tasks import ConditionSignal
from monarch_titan.launch.agent_connection import (
    BEAT_SECONDS,
    AgentConnection,
    ControllerEndpoint,
    Host,
    Job,
    LineLost,
    counted,
)
from monarch_titan.launch.contracts import CommandFailed, JobEnded, Scheduler

if TYPE_CHECKING:
    from monarch.actor import HostMesh

HOST = [sys.executable, "-m", "monarch_titan.actors.host_agent"]
"""What runs on each host, whose folders are this machine's."""

LOOK_SECONDS = 2.0
"""How often a scheduler is asked why a job waits."""

RETURN_SECONDS = 30.0
"""How long a job whose hosts are lost is kept for them to call again, while its scheduler says that it runs: a line may
have been cut, and new hosts may take hours."""

REACH_SECONDS = 0.7
"""How long a host's kernel may take to answer, however busy its processes are."""

OTHERS_SECONDS = 600.0
"""How long others are waited for than those that are left out."""

RENEWED = 0.5, 0.9
"""Parts of a job's time between which its replica moves to another one. All may have begun together and must not end
so: those that are left are what it heals from."""


def command(folder: Path, job: str) -> list[str]:
    """What runs on each host of a job."""
    return [*HOST, str(folder), job]


class HostIll(JobEnded):
    """A host that was not known to be so can train nothing; others are to be asked for."""


class HostsUnfit(LaunchError):
    """Hosts cannot train this run, and others would be no better."""


class AgentLauncher:
    """Submits a job for each replica and spare, and takes its hosts' calls.

    Args:
        folder: the run's, which all hosts see under the same path.
        address: at which they reach the controller.
        hosts: how many a replica needs.
        start: what hosts are told of how processes start there.
        needs: what they must have: ``files`` and ``versions`` of packages.
        accelerators: how many a replica needs on each host, where they are looked at before; else 0.
        log: takes every event.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        folder: Path,
        address: str,
        *,
        hosts: int,
        start: dict[str, Any],
        needs: dict[str, Any],
        accelerators: int,
        log: Callable[[Event], None],
    ) -> None:
        self.address = address
        self._scheduler, self._folder, self._count = scheduler, folder, hosts
        self._start, self._needs, self._accelerators, self._log = start, needs, accelerators, log
        self._changes = ConditionSignal()
        self._jobs: dict[str, Job] = {}
        self._has_lent = False
        self._left_out: dict[str, str] = {}
        """Hosts that nobody is to get, and why."""
        self._calls: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> AgentLauncher:
        """Be where the last controller of this folder was, whose hosts may still look for it."""
        from monarch.actor import enable_transport

        enable_transport(f"{upstream.monarch_scheme(os.environ)}://{self.address}:0")
        (self._folder / "hosts").mkdir(exist_ok=True)
        before = ControllerEndpoint.read(self._folder)
        self._word = secrets.token_urlsafe(24) if before is None else before.word
        self._jobs = {} if before is None else {name: Job(name, number) for name, number in before.jobs.items()}
        try:
            self._server = await asyncio.start_server(self._called, self.address, 0 if before is None else before.port)
        except OSError:  # somebody else has the port by now: hosts read the new one
            self._server = await asyncio.start_server(self._called, self.address, 0)
        self._write()
        return self

    async def __aexit__(self, *_: object) -> None:
        for job in list(self._jobs.values()):
            await self._drop(job)
        self._server.close()
        for call in self._calls:
            call.cancel()
        ControllerEndpoint.remove(self._folder)

    def _write(self) -> None:
        port = self._server.sockets[0].getsockname()[1]
        jobs = {job.name: job.number for job in self._jobs.values()}
        ControllerEndpoint(address=self.address, port=port, word=self._word, jobs=jobs).write(self._folder)

    # What the controller asks for ------------------------------------------------------------------------------------

    async def allocate(self, name: str) -> JobHosts:
        """Hosts of a job that nobody uses, or of a new one, once its scheduler gives them."""
        while True:
            with contextlib.suppress(HostIll):
                return await self._allocated(name)

    async def _allocated(self, name: str) -> JobHosts:
        while (job := next((job for job in self._jobs.values() if not job.lent), None)) is not None:
            job.lent = True
            with contextlib.suppress(LaunchError, JobEnded, TimeoutError):
                async with asyncio.timeout(RETURN_SECONDS if job.lost else None):
                    return await self._complete(job)
            await self._drop(job)
        if self._left_out:
            try:
                async with asyncio.timeout(OTHERS_SECONDS):
                    return await self._complete(await self._submitted(name))
            except HostsUnfit:
                raise
            except (LaunchError, TimeoutError):
                self._left_out.clear()  # they are better than none
        try:
            return await self._complete(await self._submitted(name))
        except LaunchError as never:
            if self._has_lent:  # it has gone well before: somebody may change what is in its way
                raise JobEnded(str(never)) from never
            raise

    async def _submitted(self, name: str) -> Job:
        name = next(
            each for each in (name, *(f"{name}-{again}" for again in range(2, 10**6))) if each not in self._jobs
        )
        number = await self._scheduler.submit(name, self._count, command(self._folder, name), list(self._left_out))
        job = self._jobs[name] = Job(name, number, lent=True)
        self._write()
        return job

    async def _complete(self, job: Job) -> JobHosts:
        """Its hosts once all have called; without them, the job is cancelled."""
        told, looks = None, 0
        try:
            while not (hosts := job.serving(self._count)):
                if job.unfit is not None:
                    raise HostsUnfit(job.unfit)
                if job.ill is not None:
                    raise self._ill(*job.ill)
                try:
                    reason = await self._scheduler.waits_for(job.number) or "its hosts start"
                except CommandFailed as failure:
                    reason = str(failure)
                except JobEnded as ended:
                    raise JobEnded(f"{ended}, log: hosts/{job.name}.log") from ended
                looks += 1
                if looks > 1 and reason != told:
                    told = reason
                    self._log(HostsAwaited(job=job.name, number=job.number, reason=reason))
                settled = lambda: bool(job.unfit or job.ill or job.serving(self._count))  # noqa: E731
                await self._changes.until(settled, within=LOOK_SECONDS)
        except BaseException:
            await self._drop(job)
            raise
        self._has_lent = True
        names, devices = [host.name for host in hosts], [counted(host.devices) for host in hosts]
        self._log(HostsLent(job=job.name, number=job.number, hosts=names, devices=devices))
        return JobHosts(self, job, hosts)

    def _ill(self, host: str, why: str) -> Exception:
        """What follows for who waits for this host. Where another one has the same and none is better, it is the run
        that asks for too much."""
        alike = [other for other, reason in self._left_out.items() if reason == why and other != host]
        if alike and not self._has_lent:
            return HostsUnfit(f"hosts {alike[0]} and {host}: {why}")
        known = host in self._left_out
        self._leave_out([host], why)
        return (JobEnded if known else HostIll)(f"host {host}: {why}")

    def _leave_out(self, hosts: list[str], reason: str) -> None:
        """Ask for others from now on."""
        if new := [host for host in hosts if host not in self._left_out]:
            self._left_out |= dict.fromkeys(new, reason)
            self._log(HostsLeftOut(hosts=new, reason=reason))

    async def runs_out(self, job: Job) -> None:
        """Return once another job is there that can take the place of this one, or it is time to leave it anyway."""
        left = await self._seconds_left(job)
        lent = [each for each in self._jobs.values() if each.lent]
        first, last = RENEWED
        turn = left * (last - first) / len(lent)
        await asyncio.sleep(left * first + turn * lent.index(job))
        with contextlib.suppress(Exception):  # who cannot be replaced now has to leave all the same
            async with asyncio.timeout(turn):
                if (other := job.successor) is None:
                    other = job.successor = await self._submitted(job.name.partition("-")[0])
                    other.lent = False
                await self._changes.until(lambda: bool(other.serving(self._count)))

    async def _seconds_left(self, job: Job) -> float:
        """Never returns where there is no limit."""
        while True:
            with contextlib.suppress(CommandFailed):
                left = await self._scheduler.seconds_left(job.number)
                return await asyncio.Future() if left is None else left
            await asyncio.sleep(LOOK_SECONDS)

    async def take_back(self, job: Job, *, bad: bool) -> None:
        """The next one who asks gets hosts that were lost and call again; others go back to the scheduler."""
        if hosts := job.serving(self._count):
            if bad:
                self._leave_out([host.name for host in hosts], "a replica failed there again and again")
            await self._drop(job)
            return
        left, job.hosts, job.lent, job.lost = job.hosts, {}, False, True
        for host in filter(None, left.values()):
            host.line.close()  # it ends all processes, and calls again

    async def _drop(self, job: Job) -> None:
        if self._jobs.pop(job.name, None) is None:
            return
        self._write()
        for host in filter(None, job.hosts.values()):
            host.line.say(release=True)
        with contextlib.suppress(Exception):  # hosts that find no controller end by themselves
            await self._scheduler.cancel(job.number)

    def signal(self, host: str, pid: int, number: int) -> None:
        """Send a signal to a process of a host."""
        for each in (each for job in self._jobs.values() for each in job.hosts.values()):
            if each is not None and each.name == host:
                each.line.say(signal=[pid, number])

    # What hosts say --------------------------------------------------------------------------------------------------

    async def _called(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        call = asyncio.current_task()
        assert call is not None
        self._calls.add(call)
        line = AgentConnection(reader, writer)
        try:
            await self._listen(line)
        except (LineLost, ValueError, KeyError, TypeError):
            pass
        finally:
            line.close()
            self._calls.discard(call)

    async def _listen(self, line: AgentConnection) -> None:
        """Take a host in and keep it until it is lost."""
        caller = await line.hear()
        if not hmac.compare_digest(str(caller["word"]), self._word):
            return
        if (job := self._job_of(caller["job"])) is None:
            if caller["job"] is not None:
                line.say(release=True)
            return
        place = caller["place"]
        if place is None:
            place = next(each for each in range(self._count) if each not in job.hosts)
        host, why = None, "the run has ended"
        job.hosts[place] = None
        try:
            line.say(start=self._start, needs=self._needs, accelerators=self._accelerators)
            ready = await line.hear()
            if "ill" in ready:
                job.ill = caller["host"], ready["ill"]
                self._changes.notify()
                return
            if "unfit" in ready:
                job.unfit = f"host {caller['host']}: {ready['unfit']}"
                self._changes.notify()
                return
            host = job.hosts[place] = Host(name=caller["host"], line=line, **ready)
            self._changes.notify()
            while "leaves" not in (said := await line.hear(functools.partial(self._cut_off, host))):
                if "pid" in said:
                    host.note_end(**said)
            why = said["leaves"]
        except LineLost as error:
            why = str(error)
        finally:
            if place in job.hosts and job.hosts[place] is host:
                del job.hosts[place]
            if host is not None:
                host.lost.set_result(f"host {host.name}: {why}")

    async def _cut_off(self, silent: Host) -> bool:
        """Whether a host cannot be reached, while others are heard: else it may be us."""
        hosts = filter(None, (host for job in self._jobs.values() for host in job.hosts.values()))
        if max(host.line.heard for host in [silent, *hosts]) < silent.line.heard + BEAT_SECONDS:
            return False
        try:
            async with asyncio.timeout(REACH_SECONDS):
                _, writer = await asyncio.open_connection(silent.address, silent.port)
            writer.close()
        except ConnectionRefusedError:
            return False
        except OSError:  # TimeoutError is one
            return True
        return False

    def _job_of(self, name: str | None) -> Job | None:
        """The one of this name; of a host that nobody has submitted, one that lacks hosts."""
        if name is not None:
            return self._jobs.get(name)
        return next((job for job in self._jobs.values() if len(job.hosts) < self._count), None)


class JobHosts:
    """The hosts of a job, lent to a replica or spare."""

    environment: dict[str, str] = {}  # noqa: RUF012 (theirs has all that processes need)

    def __init__(self, launcher: AgentLauncher, job: Job, members: list[Host]) -> None:
        from monarch.actor import attach_to_workers

        self._launcher, self._members = launcher, members
        self._job: Job | None = job
        self.address, self.start = members[0].address, members[0].start
        scheme = upstream.monarch_scheme(os.environ)
        workers = [f"{scheme}://{host.address}:{host.port}" for host in members]
        self.hosts: HostMesh = attach_to_workers(name=job.name, ca="trust_all_connections", workers=workers)

    async def lost(self) -> str:
        """Wait until one of them is gone."""
        done, _ = await asyncio.wait([host.lost for host in self._members], return_when=asyncio.FIRST_COMPLETED)
        return next(iter(done)).result()

    async def end_of(self, host: int, pid: int) -> None:
        await asyncio.shield(self._members[host].end_of(pid))  # the answer is wanted later, too

    async def exit_code(self, pid: int) -> int | None:
        live = [host for host in self._members if not host.lost.done()]
        told = [host for host in live if pid in host.asked and host.asked[pid].done()]
        codes = await asyncio.gather(*(host.exit_code(pid) for host in told or live))
        return next((code for code in codes if code is not None), None)

    async def runs_out(self) -> None:
        assert self._job is not None
        await self._launcher.runs_out(self._job)

    async def release(self, *, bad: bool = False) -> None:
        job, self._job = self._job, None
        if job is not None:
            await self._launcher.take_back(job, bad=bad)
