"""SLURM: a batch job for each replica."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import HOST_INDEX, CommandFailed, JobEnded, job_log, poll_interval
from monarch_titan.launch.schedulers.slurm_commands import (
    GPU_ARGUMENT,
    NO_ANSWER,
    OWNS_JOB,
    agent_command,
    device_counts,
    one_node_flags,
    run,
    step_flags,
    write_epilog,
)
from monarch_titan.options.schedulers import Slurm as Options
from monarch_titan.options.variables import as_shell_variables, expand_variables
from monarch_titan.runtime.tasks import suspend_running_loop
from monarch_titan.runtime.timeouts import NOTE_SECONDS

PERMANENT_REASONS = re.compile(
    r"BadConstraints|Invalid(Account|QOS)|Partition(Config|NodeLimit|TimeLimit)|(Assoc|QOS)Max\w+PerJob(Limit)?"
)
"""Pending reasons that waiting does not resolve. sbatch accepts such jobs without a warning."""

NO_SUCH_NODES = "Requested node configuration is not available"
UNKNOWN_RESOURCE = "Invalid generic resource"

PERMANENT_ERRORS = re.compile(
    rf"{NO_SUCH_NODES}|invalid(?! authentication)|--help|mutually exclusive|denied|permitted|unsupported|PerJob|QOSMin"
    "|No partition specified|not in this partition|Memory required|Duplicate generic|Unspecified error",
    re.IGNORECASE,
)
"""Errors of sbatch that mean a wrong request; the last one is a site's submit filter. All others are retried."""

QUEUED = ("PENDING", "CONFIGURING", "REQUEUED", "REQUEUE_FED", "REQUEUE_HOLD", "RESV_DEL_HOLD")
RUNNING = ("RUNNING", "COMPLETING", "SUSPENDED", "STOPPED", "SIGNALING", "RESIZING")

USER_DEFAULTS = (
    *("SBATCH_ACCOUNT", "SBATCH_PARTITION", "SBATCH_QOS", "SBATCH_RESERVATION", "SBATCH_CONSTRAINT"),
    *("SBATCH_TIMELIMIT", "SBATCH_WCKEY", "SBATCH_CLUSTERS", "SLURM_CLUSTERS"),
)
"""Input variables of sbatch that say where a job runs and who pays. The others could change its layout."""

# The script waits only for the agents, because the setup may have left processes in the background. On SIGTERM it waits
# on, because its exit would kill the agents while they save. A step of one node cannot have the --gpus of all nodes.
EACH_NODE = """\
trap : TERM
steps=()
for node in $(scontrol show hostnames "$SLURM_JOB_NODELIST"); do
    {variables} srun {flags} --nodelist="$node" ${{SLURM_GPUS:+--gpus=$SLURM_GPUS_ON_NODE}} {agent} &
    steps+=($!)
done
code=0
for step in "${{steps[@]}}"; do
    while kill -0 "$step" 2> /dev/null; do wait "$step" || :; done
    wait "$step" || code=$?
done
exit "$code"
"""


@dataclass(slots=True)
class _Listing:
    """One answer of squeue, which all waiting jobs of a cluster share."""

    time: float
    jobs: dict[str, tuple[str, str]] = field(default_factory=dict)
    """Job number -> state and reason."""
    error: str | None = None


class SlurmScheduler:
    """Submits jobs with ``sbatch``. A job's id is its number, or ``NUMBER;CLUSTER`` on another cluster.

    Args:
        folder: the run's folder, which receives the logs of the hosts.
        gpus: GPUs to request per node unless the options request some.
        outlives_nodes: whether a job keeps its other nodes when one fails.
    """

    def __init__(self, options: Options, folder: Path, gpus: int = 0, *, outlives_nodes: bool = False) -> None:
        self._no_kill = ["--no-kill"] if outlives_nodes else []
        self._options = options
        self._folder = folder
        directives = re.findall(r"^#SBATCH(.*)", expand_variables(options.setup, "monarch.slurm.setup"), re.MULTILINE)
        arguments = " ".join([f"--gres={options.gres}", *options.arguments, *directives])
        self._flags = " ".join(directives), " ".join(options.arguments)
        self.requests_gpus = GPU_ARGUMENT.search(arguments) is not None
        self._gpus = 0 if self.requests_gpus or options.gres.lower() == "none" else gpus
        self._unconfirmed: set[str] = set()
        """Names of submissions that failed, but that SLURM may have accepted."""
        self._listings: dict[str, _Listing] = {}
        self._lock = asyncio.Lock()
        self._submitted = 0.0

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        if self._unconfirmed:  # such a job may use up the user's limit of submitted jobs
            await self._listing("")
        gpus = self._gpus
        sbatch = self._sbatch(name, hosts, exclude)
        setup = expand_variables(self._options.setup, "monarch.slurm.setup")
        if self._has_step_per_node(hosts):
            write_epilog(self._folder)
        try:
            output = await run(*sbatch, text=self._script(hosts, command, setup), keep=USER_DEFAULTS)
        except CommandFailed as failure:
            message = str(failure)
            if gpus and not self.requests_gpus and await self._has_no_gpus(message):
                self._gpus = 0
                return await self.submit(name, hosts, command, exclude)
            if gpus and NO_SUCH_NODES in message:
                message += f" (with --gres=gpu:{gpus}; to train on CPUs, set monarch.require_gpus = false)"
            if PERMANENT_ERRORS.search(message) and not NO_ANSWER.search(message):
                raise LaunchError(message) from failure
            self._unconfirmed.add(name)
            raise
        self.requests_gpus |= bool(gpus)
        self._submitted = asyncio.get_running_loop().time()
        return output.rpartition("\n")[2]  # a site's wrapper may print a notice first

    async def _has_no_gpus(self, refusal: str) -> bool:
        """Return whether SLURM does not manage GPUs, or the job's partition has none."""
        if NO_SUCH_NODES not in refusal:
            return UNKNOWN_RESOURCE in refusal
        return await self.gpus_per_node() == 0

    async def gpus_per_node(self) -> int | None:
        """Return the fewest GPUs of a GPU node in the job's partition: 0 if it has none, and None if it is unknown."""
        lines = [line.split() for line in (await run("sinfo", "--noheader", "--format=%P %G")).splitlines()]
        named = self._partitions()
        chosen = [line for line in lines if line and (line[0].rstrip("*") in named if named else "*" in line[0])]
        counts = [device_counts(re.findall(r"\bgpu:(?:[^:,(]+:)*\d+", line[-1])).get("gpu") for line in chosen]
        return min(filter(None, counts), default=0) if chosen else None

    def _partitions(self) -> list[str]:
        """Return the partitions that the user has named, with sbatch's precedence; none for the default one."""
        directives, arguments = (re.findall(r"(?:^| )(?:--partition[= ]|-p ?)(\S+)", each) for each in self._flags)
        named = [*directives, os.environ.get("SBATCH_PARTITION"), self._options.partition, *arguments]
        return next((each.split(",") for each in reversed(named) if each), [])

    def _sbatch(self, name: str, hosts: int, exclude: Sequence[str] = ()) -> list[str]:
        options = self._options
        flags = {key: getattr(options, key) for key in ("partition", "account", "qos", "time", "constraint")}
        # Request the GPUs explicitly: --exclusive alone gives them to the job, but not to its job steps.
        flags["gres"] = ",".join(filter(None, [options.gres, f"gpu:{self._gpus}" if self._gpus else ""]))
        log = str(self._folder / job_log(name)).replace("%", "%%")
        # sbatch uses only the last --exclude.
        own = re.findall(r"(?:^| )(?:--exclude[= ]|-x ?)(\S+)", " ".join(options.arguments))[-1:]
        return [
            *("sbatch", "--parsable", "--no-requeue", f"--job-name={name}", f"--output={log}", "--open-mode=append"),
            *(f"--nodes={hosts}", "--ntasks-per-node=1", *self._no_kill),
            *(f"--{key}={value}" for key, value in flags.items() if value),
            *(["--exclusive", "--mem=0"] if options.exclusive else []),
            *options.arguments,
            *([f"--exclude={','.join([*own, *exclude])}"] if exclude else []),
        ]

    def _has_step_per_node(self, hosts: int) -> bool:
        """Only a job that outlives a node needs that. On HPE Slingshot, only the nodes of one step share a network."""
        return hosts > 1 and bool(self._no_kill)

    def _script(self, hosts: int, command: Sequence[str], setup: str) -> str:
        agent = agent_command(self._options, command)
        if not self._has_step_per_node(hosts):
            # An agent that exits must not end the others, which may be saving.
            srun = ["srun", "--kill-on-bad-exit=0", "--wait=0", *step_flags(self._options)]
            agents = shlex.join(["exec", *srun, *agent])
        else:
            variables = f"{HOST_INDEX}=${{#steps[@]}} {OWNS_JOB}=1"
            flags = one_node_flags(self._options, self._folder)
            agents = EACH_NODE.format(variables=variables, flags=shlex.join(flags), agent=shlex.join(agent))
        return "".join(f"{line}\n" for line in ("#!/bin/bash", setup, agents.rstrip()) if line)

    async def pending_reason(self, job: str) -> str:
        listing = await self._listing(job)
        number = job.partition(";")[0]
        if listing.error is not None:
            raise CommandFailed(listing.error)
        if number not in listing.jobs:  # SLURM forgets a job some minutes after its end
            raise JobEnded(f"SLURM has no job {job}")
        state, reason = listing.jobs[number]
        if PERMANENT_REASONS.fullmatch(reason):
            raise LaunchError(f"SLURM will never start job {job}: {reason}")
        if state in QUEUED:
            return "" if reason == "None" else reason
        if state in RUNNING:
            return ""
        raise JobEnded(f"SLURM job {job} has ended: {state.lower()}")

    async def _listing(self, job: str) -> _Listing:
        """Return a recent listing of this job's cluster. Sites limit the rate of SLURM's commands."""
        number, _, cluster = job.partition(";")
        async with self._lock:
            now = asyncio.get_running_loop().time()
            last = self._listings.get(cluster)
            if last is not None and last.time > self._submitted:
                started = number in last.jobs and last.jobs[number][0] not in QUEUED
                if now - last.time < poll_interval(0 if started else now - self._submitted):
                    return last
            try:
                self._listings[cluster] = _Listing(now, await self._list_jobs(cluster))
            except CommandFailed as failure:
                self._listings[cluster] = _Listing(asyncio.get_running_loop().time(), error=str(failure))
            return self._listings[cluster]

    async def _list_jobs(self, cluster: str) -> dict[str, tuple[str, str]]:
        """List the user's jobs, and cancel those that were created although their submission failed."""
        squeue = ("squeue", "--me", "--all", "--noheader", "--states=all", "--format=%i|%T|%r|%j")
        rows = re.findall(r"^(\d+)\|(\w+)\|(.*)\|(.*)$", await run(*squeue, cluster=cluster), re.MULTILINE)
        for number, _, _, name in rows:
            if name in self._unconfirmed:
                with contextlib.suppress(CommandFailed):
                    await self.cancel(f"{number};{cluster}")
                    self._unconfirmed.remove(name)
        return {number: (state, reason) for number, state, reason, _ in rows}

    async def seconds_left(self, job: str) -> float | None:
        number, _, cluster = job.partition(";")
        output = await run(
            "squeue", "--noheader", f"--jobs={number}", "--states=R,S,CF", "--format=%L", cluster=cluster
        )
        left = output.rpartition("\n")[2]  # the cluster's name may come first
        if re.fullmatch(r"(\d+-)?[\d:]+", left) is None:  # such as UNLIMITED
            return None
        days, _, clock = left.rpartition("-")
        parts = [float(part) for part in clock.split(":")]
        return 86_400 * int(days or 0) + sum(part * 60**power for power, part in enumerate(reversed(parts)))

    async def cancel(self, job: str) -> None:
        number, _, cluster = job.partition(";")
        await run("scancel", number, cluster=cluster)

    async def host_addresses(self) -> list[str]:
        """Return the addresses or names of the partition's nodes; none if SLURM does not answer."""
        partition = self._options.partition or os.environ.get("SBATCH_PARTITION")
        selection = [f"--partition={partition}"] if partition else []
        try:
            return (await run("sinfo", "--noheader", "--Node", "--format=%o", *selection)).split()
        except (CommandFailed, LaunchError):
            return []

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        script = self._script(hosts, command, as_shell_variables(self._options.setup))
        end = next(word for count in itertools.count() if (word := "EOF" + "_" * count) not in script.splitlines())
        return f"{shlex.join(self._sbatch(name, hosts))} <<'{end}'\n{script}{end}"


def whole_node_gpus(options: Options) -> int | None:
    """Return ``SlurmScheduler.gpus_per_node`` for a note, or None if SLURM does not answer soon."""
    with contextlib.suppress(CommandFailed, LaunchError, TimeoutError), suspend_running_loop():
        return asyncio.run(asyncio.wait_for(SlurmScheduler(options, Path(os.devnull)).gpus_per_node(), NOTE_SECONDS))
    return None
