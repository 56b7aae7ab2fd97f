"""Hosts without a scheduler: reached by ssh, or added manually with ``monarch-titan join``."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from monarch_titan.launch.contracts import HOST_NAME, HostUnreachable, JobEnded, job_log
from monarch_titan.options.schedulers import Ssh as Options
from monarch_titan.runtime.timeouts import SSH_RECONNECT_SECONDS

SSH_ERROR = 255

REFUSALS = re.compile("Host key verification failed|Permission denied \\(|Name or service not known")
"""Errors of ssh that waiting does not resolve."""

LAST_BYTES = 2000


class Ssh:
    """Allocates each host to one job at a time. A job's id is the comma-separated list of its hosts.

    Args:
        folder: the run's folder, which receives the logs of the hosts.
    """

    requests_gpus = False

    def __init__(self, options: Options, folder: Path) -> None:
        self._options = options
        self._folder = folder
        self._started = time.monotonic()
        self.own_hosts = options.names
        previous = ControllerEndpoint.read(folder)
        taken = {name for job in (previous.jobs.values() if previous else ()) for name in _hosts_of(job)}
        self._free = [name for name in options.names if name not in taken]
        self._running: dict[str, list[asyncio.subprocess.Process]] = {}
        self._logs: dict[str, tuple[Path, int]] = {}
        """Job -> its log, and the position at which its output begins."""
        self._refused: set[str] = set()

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        if not self._options.names:
            return ""
        if len(self._free) < hosts:
            raise JobEnded(f"{hosts} hosts are needed, and {len(self._free)} of monarch.ssh.names are free")
        taken = sorted(self._free, key=exclude.__contains__)[:hosts]  # excluded hosts are better than none
        job = ",".join(taken)
        with (self._folder / job_log(name)).open("ab") as log:
            for host in taken:
                self._free.remove(host)
            if job in self._running:  # the host is named twice
                job += f"#{name}"
            self._logs[job] = Path(log.name), log.tell()
            self._running[job] = [
                await asyncio.create_subprocess_exec(
                    *self._ssh(host, index, command),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,  # Ctrl-C must reach only the controller
                )
                for index, host in enumerate(taken)
            ]
        return job

    def _ssh(self, host: str, index: int, command: Sequence[str]) -> list[str]:
        remote = ["exec", "env", f"MONARCH_TITAN_HOST={index}", f"{HOST_NAME}={host}", *command]
        # Python must not start in the home folder, where a clone would hide the installed package.
        return [*self._options.ssh, host, f"cd {shlex.quote(os.getcwd())} || cd /; {shlex.join(remote)}"]

    async def host_addresses(self) -> list[str]:
        """Return the hosts' names or addresses, without user names."""
        return [name.rpartition("@")[2] for name in self._options.names]

    async def pending_reason(self, job: str) -> str:
        if not job:
            return f"run on another host: monarch-titan join {shlex.quote(str(self._folder))}"
        codes = dict(zip(_hosts_of(job), (each.returncode for each in self._running.get(job, ())), strict=False))
        if ended := {host: code for host, code in codes.items() if code is not None}:
            said = self._last_line(job)
            if REFUSALS.search(said):
                self._refused |= {host for host, code in ended.items() if code == SSH_ERROR}
                if self._refused >= set(self._options.names):
                    raise LaunchError(f"ssh has refused every host of monarch.ssh.names, last {job}: {said}")
            host, code = next(iter(ended.items()))
            raise HostUnreachable(host, f"exit code {code}{f' ({said})' if said else ''}")
        if job not in self._running and time.monotonic() - self._started > SSH_RECONNECT_SECONDS:
            raise JobEnded(f"{job} did not reconnect")
        return ""

    def _last_line(self, job: str) -> str:
        """Return the last line that ssh or a host has printed for a job."""
        path, start = self._logs[job]
        with contextlib.suppress(OSError), path.open("rb") as log:
            size = path.stat().st_size
            was_rotated = size < start
            log.seek(max(0 if was_rotated else start, size - LAST_BYTES))
            return log.read().decode(errors="replace").strip().rpartition("\n")[2].strip()
        return ""

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        for process in self._running.pop(job, ()):
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.wait()
        self._free += [host for host in _hosts_of(job) if host in self.own_hosts]

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        if not self._options.names:
            return "\n".join([f"monarch-titan join {shlex.quote(str(self._folder))}"] * hosts)
        return "\n".join(shlex.join(self._ssh("HOST", 0, command)) for _ in range(hosts))


def _hosts_of(job: str) -> list[str]:
    return job.partition("#")[0].split(",")
