"""The scheduler's job in which the controller itself runs."""

from __future__ import annotations

import asyncio
import os
import subprocess
import time
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import CommandFailed, JobEnded
from monarch_titan.launch.schedulers.kubernetes import JOB_VARIABLE, RUN_VARIABLE
from monarch_titan.launch.schedulers.slurm import Slurm
from monarch_titan.options import schedulers
from monarch_titan.runtime.timeouts import COMMAND_SECONDS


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
    command = ["squeue", "--noheader", f"--jobs={own}", "--Format=BatchFlag,SubmitTime"]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("SQUEUE_")}
    try:
        answer = subprocess.check_output(
            command, env=environment | {"SLURM_TIME_FORMAT": "%s"}, stderr=subprocess.DEVNULL, timeout=COMMAND_SECONDS
        )
        is_batch, submitted = map(int, answer.split())
    except (OSError, subprocess.SubprocessError, ValueError):
        return False
    return bool(is_batch) and submitted < int(ended)


async def seconds_left() -> float | None:
    """Return the time until the limit of the SLURM job around this process; None without a job or a known limit."""
    job = os.environ.get("SLURM_JOB_ID")
    while job:
        try:
            return await Slurm(schedulers.Slurm(), Path(os.devnull)).seconds_left(job)
        except CommandFailed:
            await asyncio.sleep(COMMAND_SECONDS)
        except JobEnded:
            break
        except LaunchError:  # a container without squeue; SLURM sets this variable since 23.02
            end = os.environ.get("SLURM_JOB_END_TIME", "")
            return max(0.0, int(end) - time.time()) if end.isdigit() else None
    return None
