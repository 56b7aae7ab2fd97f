"""Machines, their agents and a batch scheduler, around a real launcher."""

import asyncio
import contextlib
import random
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.agents.agent_hosts import AgentLauncher
from monarch_titan.launch.agents.ready_host import ReadyHost
from monarch_titan.launch.contracts import HOST_NAME, JobEnded
from monarch_titan.launch.schedulers.own_job import SlurmJob
from monarch_titan.launch.schedulers.slurm_allocation import SlurmAllocation
from monarch_titan.launch.schedulers.ssh import SSH_ERROR, SshScheduler
from monarch_titan.options import schedulers
from monarch_titan.runtime.timeouts import RETEST_SECONDS, SILENCE_SECONDS, SSH_CONNECT_SECONDS
from tests.simulators.histories.clock import now

SCHEDULING_SECONDS = 5
AGENT_SECONDS = 50
CHECK_SECONDS = 10
NODE_TIMEOUT_SECONDS = 300
GPUS = ["GPU"] * 8
GPU_FAULT = "GPU 3 computes wrong results"


def later(seconds, call, *arguments):
    return asyncio.get_running_loop().call_later(seconds, call, *arguments)


class Agent:
    """The agent of one machine. It is also its own connection and, with ssh or srun, its own process."""

    def __init__(self, site, machine, job, index):
        self.site = site
        self.machine = machine
        self.job = job
        self.index = index
        self.returncode = None
        self._slot = None
        self._host = None
        site.agents[machine] = self
        is_out_of_job = site.case.scheduler == "allocation" and machine not in site.in_job
        if site.broken.get(machine) == "dead" or is_out_of_job:
            self._next = later(SSH_CONNECT_SECONDS, self.terminate)
        else:
            self._next = later(AGENT_SECONDS, self._connect)

    def _connect(self):
        table = self.site.launcher.table
        if (job := table.jobs.get(self.job) if self.job else table.joined) is None:
            self.terminate()
        else:
            self._slot = table.connect(job, self.index, self.machine, self)
            self._next = later(CHECK_SECONDS, self._report)

    def _fault(self):
        return GPU_FAULT if self.site.broken.get(self.machine) == "gpu" else ""

    def _report(self):
        if self._fault():
            table = self.site.launcher.table
            table.note_fault(self._slot, self._fault())
            if self.site.case.scheduler == "allocation" and not table.health[self.machine].lasting_fault:
                self._next = later(RETEST_SECONDS, self.close)
            return
        unused = {"hostname": "", "address": "", "port": 0, "start": [], "probe": None}
        self._host = ReadyHost(
            name=self.machine, connection=self, devices=GPUS, fallbacks=self.site.fallbacks, **unused
        )
        self.site.launcher.table.note_ready(self._slot, self._host)

    def note_repair(self):
        """The retests before a repair are not played, except the first in an allocation. They change nothing."""
        if self._slot is not None and self._slot.bad and self._host is None:
            self._next.cancel()
            self._next = later(RETEST_SECONDS, self.close)

    def send(self, **order):
        if "release" in order:
            self.terminate()
            self.site.batch.note_exit(self.machine)
        if "check" in order and self._host is not None:
            later(CHECK_SECONDS, self._host.record_check, self._fault())

    def close(self):
        self._next.cancel()
        table = self.site.launcher.table
        if self._slot is not None and table.disconnect(self._slot, self, "connection lost"):
            table.note_lost(self._slot, "connection lost")
        if self._host is not None:
            self._host.lost.set_result(f"host {self.machine}: connection lost")
        self._host = None
        if self.returncode is None:
            self._next = later(1, self._connect)

    def terminate(self):
        if self.returncode is None:
            self.returncode = SSH_ERROR
            del self.site.agents[self.machine]
            self.close()

    kill = terminate

    async def wait(self):
        while self.returncode is None:
            await asyncio.sleep(1)


@dataclass(eq=False)
class BatchJob:
    name: str
    size: int
    exclude: set
    machines: list = field(default_factory=list)
    is_due: bool = False
    end: float | None = None


class Batch:
    """Starts each job that is due on the lowest free machines, also ahead of a larger one."""

    requests_gpus = True

    def __init__(self, site, seed):
        self.site = site
        self.frees_single_hosts = site.case.scheduler == "pods"
        self.jobs = {}
        self.submitted = []
        self.taken = {}
        self.drained = set()
        self._draw = random.Random(seed)

    async def submit(self, name, hosts, command, exclude=()):
        case = self.site.case
        if case.machines - len(exclude) < hosts:
            raise LaunchError("there are no such nodes")
        job = self.jobs[name] = BatchJob(name, hosts, set(exclude))
        self.submitted.append((now(), job))
        later(self._draw.expovariate(1 / case.wait) if case.wait else SCHEDULING_SECONDS, self._make_due, job)
        return name

    def _make_due(self, job):
        job.is_due = True
        self.schedule()

    def schedule(self):
        limit = self.site.case.limit
        for job in [job for job in self.jobs.values() if job.is_due and not job.machines]:
            free = sorted(set(self.site.machines).difference(self.taken, self.drained, job.exclude))
            if len(free) < job.size:
                continue
            job.machines = free[: job.size]
            for index, machine in enumerate(job.machines):
                self.taken[machine] = job
                Agent(self.site, machine, job.name, index)
            if limit:
                job.end = now() + limit
                later(limit, self._end, job)

    def note_exit(self, machine):
        if self.frees_single_hosts and machine in self.taken:
            self._free(machine)

    def note_death(self, machine, job):
        """With ``--no-kill``, SLURM ends a job only for its first node."""
        if self.taken.get(machine) is not job:
            return
        if self.frees_single_hosts or (self.site.case.extra_hosts and machine != job.machines[0]):
            self._free(machine)
        else:
            self._end(job)

    def _free(self, machine):
        del self.taken[machine]
        if machine in self.site.agents:
            self.site.agents[machine].terminate()
        later(SCHEDULING_SECONDS, self.schedule)

    def _end(self, job):
        self.jobs.pop(job.name, None)
        for machine in job.machines:
            if self.taken.get(machine) is job:
                self._free(machine)

    async def pending_reason(self, name):
        if (job := self.jobs.get(name)) is None:
            raise JobEnded("the job has ended")
        if self.frees_single_hosts and any(self.taken.get(machine) is not job for machine in job.machines):
            raise JobEnded("a pod is deleted")
        return "" if job.machines else "Resources"

    async def seconds_left(self, name):
        job = self.jobs.get(name)
        return job.end - now() if job and job.end else None

    async def cancel(self, name):
        if name in self.jobs:
            self._end(self.jobs[name])


class Site:
    """A context manager. ``launcher`` has no socket, so agents call its table as its server would."""

    def __init__(self, case, log, seed=0):
        self.case = case
        self.machines = [f"n{number:04}" for number in range(case.machines)]
        self.broken = {}
        self.agents = {}
        self.fallbacks = {}
        self.in_job = []
        """The machines that an allocation still has."""
        self.batch = Batch(self, seed)
        self._log = log
        self._stack = contextlib.ExitStack()

    def __enter__(self):
        case = self.case
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "hosts").mkdir()
        scheduler = self.batch
        if case.scheduler == "ssh":
            scheduler = SshScheduler(schedulers.Ssh(names=self.machines, ssh=[]), folder)
            self._stack.enter_context(mock.patch("asyncio.create_subprocess_exec", self._ssh))
        extra = case.extra_hosts
        if case.scheduler == "allocation":
            self.in_job = [machine for number, machine in enumerate(self.machines) if number not in case.absent]
            job = SlurmJob(number="1", resources={machine: {"gpu": 8} for machine in self.in_job})
            scheduler = SlurmAllocation(schedulers.Slurm(), folder, job)
            extra = max(0, len(self.in_job) - case.needed)
            self._stack.enter_context(mock.patch("asyncio.create_subprocess_exec", self._srun))
            self._stack.enter_context(mock.patch("monarch_titan.launch.schedulers.own_job.nodes_left", self._squeue))
        unused = {"timeout": 600, "start": {}, "needs": {}, "gpus": 8, "network": "eth0"}
        self.launcher = AgentLauncher(
            scheduler, folder, "", hosts=case.hosts, ranks=case.ranks, extra=extra, log=self._log, **unused
        )
        self.launcher.lending.min_replicas = case.min_replicas or 1
        self.launcher.lending.lacking = case.lacking
        return self

    def __exit__(self, *_):
        self._stack.close()

    async def _ssh(self, machine, command, **_):
        return Agent(self, machine, command.split()[-1], 0)

    async def _srun(self, *command, env, **_):
        return Agent(self, env[HOST_NAME], command[-1], 0)

    async def _squeue(self, _):
        return self.in_job

    def _take_out_of_job(self, machine):
        if machine in self.broken and machine in self.in_job:
            self.in_job.remove(machine)

    async def close(self):
        await self.launcher.lending.stop()
        await self.launcher.queue.close()

    def damage(self, machine, kind):
        self.broken[machine] = kind
        if kind == "gpu" and self.case.drains:
            later(NODE_TIMEOUT_SECONDS, self._drain, machine)
        if kind == "dead":
            self._drain(machine)
            later(NODE_TIMEOUT_SECONDS, self._take_out_of_job, machine)
            if machine in self.agents:
                later(SILENCE_SECONDS, self.agents[machine].terminate)
            if machine in self.batch.taken:
                later(NODE_TIMEOUT_SECONDS, self.batch.note_death, machine, self.batch.taken[machine])

    def _drain(self, machine):
        if machine in self.broken:
            self.batch.drained.add(machine)

    def repair(self, machine):
        self.broken.pop(machine, None)
        self.batch.drained.discard(machine)
        if machine in self.agents:
            self.agents[machine].note_repair()
        self.batch.schedule()
