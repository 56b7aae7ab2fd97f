"""An agent's part in ending a SLURM job that has lost its use.

With ``--no-kill``, a job outlives its first node, and then has no script whose exit would end it. Other agents of the
job may be training, so an agent ends it only if the controller is gone for all of them, and once they have saved.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.folder import requests
from monarch_titan.launch.agents.leases import SessionLease, wait_until_over
from monarch_titan.launch.contracts import CommandFailed
from monarch_titan.launch.schedulers import own_job
from monarch_titan.launch.schedulers.slurm_commands import CONTROLLER_NODE, OWNS_JOB, end_request
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import MAX_POLL_SECONDS


class JobEnd:
    """Does nothing unless the scheduler has set ``OWNS_JOB`` or ``CONTROLLER_NODE``.

    Args:
        folder: the run's folder.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._job = os.environ.get("SLURM_JOB_ID", "")
        # A job that the user's code submits must not inherit these.
        self._owns_job = bool(os.environ.pop(OWNS_JOB, ""))
        self._controller_node = os.environ.pop(CONTROLLER_NODE, "")
        self._has_lost_controller_node = False
        if self._owns_job or self._controller_node:
            with contextlib.suppress(OSError):  # a requeued job keeps its id
                end_request(folder).unlink()

    async def watch(self, hears_controller: Callable[[], bool], stop: asyncio.Event) -> None:
        """Set ``stop`` once SLURM has taken the controller's node out of the job."""
        while self._controller_node and not self._has_lost_controller_node:
            await asyncio.sleep(MAX_POLL_SECONDS)
            if not hears_controller():
                with contextlib.suppress(CommandFailed, LaunchError):  # a container may have no squeue
                    left = await own_job.nodes_left(self._job)
                    self._has_lost_controller_node = bool(left) and self._controller_node not in left
        if self._has_lost_controller_node:
            _say(f"the controller's node {self._controller_node} has failed: this host saves if it can, and stops")
            stop.set()

    async def carry_out(self, *, has_given_up: bool) -> None:
        """Have the job cancelled after this agent's exit, if it is of no more use."""
        with contextlib.suppress(OSError):  # without the folder, this host cannot tell who is cut off
            if self._has_lost_controller_node or (has_given_up and self._owns_job and await self._is_run_silent()):
                await wait_until_over(SessionLease.all(self._folder), or_idle=True)
                end_request(self._folder).touch()
                _say(f"job {self._job} has no controller, so it is cancelled")

    async def _is_run_silent(self) -> bool:
        return not await run_in_thread(lambda: requests.takes_probe(self._folder))


def _say(line: str) -> None:
    print(time.strftime("%X"), line, flush=True)
