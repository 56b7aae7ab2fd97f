"""Machines without a scheduler: reached by ssh, or joined to the run by a command that somebody types there."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.launch.agent_connection import ControllerEndpoint
from monarch_titan.launch.contracts import JobEnded
from monarch_titan.options.schedulers import Ssh as Options

RETURN_SECONDS = 20.0
"""How long machines of an earlier controller may take to call this one."""


class Ssh:
    """Lends each machine to one job at a time. A job is called by the names of its machines.

    Args:
        folder: the run's, where machines log.
    """

    def __init__(self, options: Options, folder: Path) -> None:
        self._options, self._folder, self._began = options, folder, time.monotonic()
        before = ControllerEndpoint.read(folder)
        taken = {name for job in (before.jobs.values() if before else ()) for name in job.split(",")}
        self._free = [name for name in options.names if name not in taken]
        self._running: dict[str, list[asyncio.subprocess.Process]] = {}

    async def submit(self, name: str, hosts: int, command: Sequence[str], without: Sequence[str] = ()) -> str:
        if not self._options.names:
            return ""
        if len(self._free) < hosts:
            raise JobEnded(f"{hosts} hosts are needed, and {len(self._free)} of monarch.ssh.names are free")
        self._free.sort(key=without.__contains__)  # they are better than none
        taken, self._free = self._free[:hosts], self._free[hosts:]
        job = ",".join(taken)
        with (self._folder / "hosts" / f"{name}.log").open("ab") as log:
            self._running[job] = [
                await asyncio.create_subprocess_exec(
                    *self._ssh(host, place, command),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,  # Ctrl-C is for the run
                )
                for place, host in enumerate(taken)
            ]
        return job

    def _ssh(self, host: str, place: int, command: Sequence[str]) -> list[str]:
        there = f"cd {shlex.quote(os.getcwd())} && exec env MONARCH_TITAN_HOST={place} {shlex.join(command)}"
        return [*self._options.ssh, host, there]

    async def waits_for(self, job: str) -> str:
        if not job:
            return f"type on another machine: monarch-titan join {shlex.quote(str(self._folder))}"
        for process in self._running.get(job, ()):
            if process.returncode is not None:
                raise JobEnded(f"{job}: exit code {process.returncode}")
        if job not in self._running and time.monotonic() - self._began > RETURN_SECONDS:
            raise JobEnded(f"{job} did not call again")
        return ""

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        for process in self._running.pop(job, ()):
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.wait()
        self._free += job.split(",") if job else []

    def described(self, name: str, hosts: int, command: Sequence[str]) -> str:
        if not self._options.names:
            return "\n".join([f"monarch-titan join {shlex.quote(str(self._folder))}"] * hosts)
        return "\n".join(shlex.join(self._ssh("HOST", place, command)) for place in range(hosts))
