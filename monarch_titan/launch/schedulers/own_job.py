"""The scheduler's job in which the controller itself runs."""

from __future__ import annotations

import asyncio
import functools
import os
import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.errors import ConfigError
from monarch_titan.launch.contracts import CommandFailed, JobEnded
from monarch_titan.launch.schedulers.kubernetes import JOB_VARIABLE, RUN_VARIABLE
from monarch_titan.launch.schedulers.slurm import SlurmScheduler
from monarch_titan.launch.schedulers.slurm_commands import NO_ANSWER, device_counts, environment, run
from monarch_titan.options import schedulers
from monarch_titan.runtime.tasks import suspend_running_loop
from monarch_titan.runtime.timeouts import COMMAND_SECONDS, NODE_POLL_SECONDS

READ_ATTEMPTS = 4

UNKNOWN_JOB = "Invalid job id"


@dataclass(frozen=True, kw_only=True, slots=True)
class SlurmJob:
    """The SLURM job around this process, as it was when the process first asked."""

    number: str
    resources: dict[str, dict[str, int]]
    """Node -> the number of its devices of each kind that the job has, such as ``{"gpu": 8}``."""
    controller_node: str = ""
    """This node, if the job's batch script has started this process. Empty in a person's interactive allocation."""

    @property
    def gpus_per_node(self) -> int:
        return min(each.get("gpu", 0) for each in self.resources.values())


def is_kubernetes_job() -> bool:
    """Return whether this process is the controller in a Job from ``monarch-titan manifests``."""
    return RUN_VARIABLE in os.environ


def name() -> str:
    """Return the id of the job around this process, which a scheduler keeps when it repeats the job; or ""."""
    return next(filter(None, map(os.environ.get, (JOB_VARIABLE, "SKYPILOT_TASK_ID", "SLURM_JOB_ID"))), "")


def is_retry(job: str, ended: float) -> bool:
    """Return whether a scheduler, and no person, has started this process after an earlier start had ended.

    Args:
        job: the ``name`` in that start.
        ended: its end, in seconds since the epoch.
    """
    if (own := name()) != os.environ.get("SLURM_JOB_ID"):
        return bool(own) and own == job
    if own == job:  # a person may repeat a command in one allocation
        return int(os.environ.get("SLURM_RESTART_COUNT") or 0) > 0
    return _was_queued_before(ended)


def _was_queued_before(moment: float) -> bool:
    """Return whether this process is in a batch job of SLURM that was submitted before a time since the epoch."""
    if not (own := os.environ.get("SLURM_JOB_ID")):
        return False
    command = ["squeue", "--noheader", f"--jobs={own}", "--Format=BatchFlag,SubmitTime"]
    try:
        answer = subprocess.check_output(
            command, env=environment() | {"SLURM_TIME_FORMAT": "%s"}, stderr=subprocess.DEVNULL, timeout=COMMAND_SECONDS
        )
        is_batch, submitted = map(int, answer.split())
    except (OSError, subprocess.SubprocessError, ValueError):
        return False
    return bool(is_batch) and submitted < int(moment)


async def seconds_left() -> float | None:
    """Return the time until the limit of the SLURM job around this process; None without a job or a known limit."""
    job = os.environ.get("SLURM_JOB_ID")
    while job:
        try:
            return await SlurmScheduler(schedulers.Slurm(), Path(os.devnull)).seconds_left(job)
        except CommandFailed:
            await asyncio.sleep(COMMAND_SECONDS)
        except JobEnded:
            break
        except LaunchError:  # a container without squeue; SLURM sets this variable since 23.02
            end = os.environ.get("SLURM_JOB_END_TIME", "")
            return max(0.0, int(end) - time.time()) if end.isdigit() else None
    return None


def slurm_job() -> SlurmJob | None:
    """Return the running SLURM job around this process, if any. Raises ConfigError if SLURM cannot describe it."""
    number = os.environ.get("SLURM_JOB_ID")
    return _slurm_job(number) if number else None


@functools.cache
def _slurm_job(number: str) -> SlurmJob | None:
    attempts = 0
    while True:
        attempts += 1
        try:
            with suspend_running_loop():
                return asyncio.run(_read_job(number))
        except (CommandFailed, LaunchError) as error:
            if UNKNOWN_JOB in str(error):  # a shell may outlive its job
                return None
            if attempts == READ_ATTEMPTS or not NO_ANSWER.search(str(error)):
                message = f'monarch.scheduler "allocation" cannot read the nodes of SLURM job {number}: {error}.'
                raise ConfigError(message, option="monarch.scheduler") from error
        time.sleep(NODE_POLL_SECONDS)


async def _read_job(number: str) -> SlurmJob | None:
    output = await run("scontrol", "--details", "show", "job", number)
    # The id of a job array's last task also lists the other tasks.
    record = next(
        (each for each in re.split(r"^JobId=", output, flags=re.MULTILINE) if each.startswith(f"{number} ")), ""
    )
    resources = {}
    for nodes, rest in re.findall(r"^ +Nodes=(\S+) CPU_IDs=(.*)", record, re.MULTILINE):
        devices = device_counts(re.findall(r"([^=,()\s]+:\d+)\(IDX:", rest))
        resources |= dict.fromkeys(await _node_names(nodes), devices)
    if "JobState=RUNNING" not in record:
        return None
    if not resources:
        raise LaunchError("scontrol lists none")
    node = os.environ.get("SLURMD_NODENAME", "")
    runs_script = {"BatchFlag=1", f"BatchHost={node}"} <= set(record.split())
    is_step = os.environ.get("SLURM_STEP_ID", "").isdigit()  # such as a person's, in a job whose script only sleeps
    return SlurmJob(number=number, resources=resources, controller_node=node if runs_script and not is_step else "")


async def nodes_left(job: str) -> list[str]:
    """Return the nodes that a running SLURM job still has. Raises CommandFailed, or LaunchError without ``squeue``."""
    rows = await run("squeue", "--all", "--noheader", f"--jobs={job}", "--states=R,S", "--format=%A %N")
    nodes = re.search(rf"^{job} (\S+)$", rows, re.MULTILINE)
    return await _node_names(nodes[1]) if nodes else []


async def _node_names(nodes: str) -> list[str]:
    """Expand a list such as ``node-[0-2]``."""
    return (await run("scontrol", "show", "hostnames", nodes)).split()
