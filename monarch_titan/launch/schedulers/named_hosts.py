"""The scheduler of hosts that already belong to the run. A local process, such as ssh, starts the agent of each."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import os
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from monarch_titan.launch.contracts import HostUnreachable, JobEnded, job_log
from monarch_titan.runtime.file_io import read_tail
from monarch_titan.runtime.secret_values import fully_redacted
from monarch_titan.runtime.timeouts import SSH_RECONNECT_SECONDS

COPY_SECONDS = 0.2
"""How long the last words of a command that has exited may take to reach the log."""

LAST_BYTES = 2000


class NamedHosts(abc.ABC):
    """Allocates each host to one job at a time. A job's id is the comma-separated list of its hosts.

    Args:
        folder: the run's folder, which receives the logs of the hosts.
    """

    def __init__(self, names: Sequence[str], folder: Path) -> None:
        self._folder = folder
        self._started = time.monotonic()
        self.own_hosts = list(names)
        previous = ControllerEndpoint.read(folder)
        taken = {name for job in (previous.jobs.values() if previous else ()) for name in _hosts_of(job)}
        self._free = [name for name in names if name not in taken]
        self._running: dict[str, list[asyncio.subprocess.Process]] = {}
        self._logs: dict[str, tuple[Path, int, threading.Thread]] = {}
        """Job -> its log, and the position at which its output begins."""

    @abc.abstractmethod
    def _starter(self, name: str, host: str, index: int, command: Sequence[str]) -> list[str]:
        """Return the local command that runs ``command`` on the host with this index in the job ``name``."""

    def _environment(self, host: str, index: int) -> Mapping[str, str] | None:
        """Return the variables of that local command; None for the controller's."""
        return None

    @abc.abstractmethod
    def _lack_of(self, hosts: int) -> JobEnded:
        """Return the error of a job for which too few hosts are free."""

    @abc.abstractmethod
    async def _explain(self, host: str, code: int, said: str) -> str | None:
        """Return a better reason for the exit of a host's process than its code and its last line, if there is one.

        Raises LaunchError if no other host can start either.
        """

    def _repeats_exit_code(self, line: str) -> bool:
        """Return whether the local command has added this line only to say that the agent has exited."""
        return False

    async def _stop(self, process: asyncio.subprocess.Process) -> None:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        if len(self._free) < hosts:
            raise self._lack_of(hosts)
        taken = sorted(self._free, key=exclude.__contains__)[:hosts]  # excluded hosts are better than none
        job = ",".join(taken)
        log = (self._folder / job_log(name)).open("ab", buffering=0)
        printed, output = os.pipe()
        copying = threading.Thread(target=_copy_redacted, args=[printed, log], daemon=True)
        copying.start()
        with open(output, "wb"):
            for host in taken:
                self._free.remove(host)
            if job in self._running:  # the host is named twice
                job += f"#{name}"
            self._logs[job] = Path(log.name), log.tell(), copying
            self._running[job] = [
                await asyncio.create_subprocess_exec(
                    *self._starter(name, host, index, command),
                    env=self._environment(host, index),
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,  # Ctrl-C must reach only the controller
                )
                for index, host in enumerate(taken)
            ]
        return job

    async def pending_reason(self, job: str) -> str:
        for host, process in zip(_hosts_of(job), self._running.get(job, ()), strict=False):
            if (code := process.returncode) is not None:
                said = self._last_line(job)
                reason = await self._explain(host, code, said)
                raise HostUnreachable(host, reason or f"exit code {code}{f' ({said})' if said else ''}")
        if job not in self._running and time.monotonic() - self._started > SSH_RECONNECT_SECONDS:
            raise JobEnded(f"{job} did not reconnect")
        return ""

    def _last_line(self, job: str) -> str:
        """Return the last line that a job's local process or its host has printed."""
        path, start, copying = self._logs[job]
        copying.join(COPY_SECONDS)  # the pipe stays open while another host's command runs
        with contextlib.suppress(OSError):
            was_rotated = path.stat().st_size < start
            tail = read_tail(path, LAST_BYTES, 0 if was_rotated else start)
            lines = [line.strip() for line in tail.decode(errors="replace").splitlines()]
            return next((line for line in reversed(lines) if line and not self._repeats_exit_code(line)), "")
        return ""

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        for process in self._running.pop(job, ()):
            await self._stop(process)
        self._free += [host for host in _hosts_of(job) if host in self.own_hosts]


def _copy_redacted(descriptor: int, log: BinaryIO) -> None:
    """Append what the local commands print to a log. They may repeat a secret of their arguments."""
    with log, open(descriptor, encoding="utf-8", errors="replace") as lines:
        for line in lines:
            with contextlib.suppress(OSError):  # a full disk must not block the commands
                log.write(fully_redacted(line).encode())


def _hosts_of(job: str) -> list[str]:
    return job.partition("#")[0].split(",")
