"""The scheduler's job in which the controller itself runs."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import CommandFailed, JobEnded
from monarch_titan.launch.schedulers.kubernetes import RUN_VARIABLE
from monarch_titan.launch.schedulers.slurm import Slurm
from monarch_titan.options import schedulers
from monarch_titan.runtime.timeouts import COMMAND_SECONDS


def is_kubernetes_job() -> bool:
    """Return whether this process is the controller in a Job from ``monarch-titan manifests``."""
    return RUN_VARIABLE in os.environ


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
