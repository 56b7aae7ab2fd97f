"""Hosts without a scheduler: reached by ssh, or added manually with ``monarch-titan join``."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import HOST_INDEX, HOST_NAME, JobEnded
from monarch_titan.launch.schedulers.named_hosts import NamedHosts
from monarch_titan.options.schedulers import Ssh as Options

SSH_ERROR = 255

REFUSALS = re.compile("Host key verification failed|Permission denied \\(|Name or service not known")
"""Errors of ssh that waiting does not resolve."""


class SshScheduler(NamedHosts):
    """The hosts of ``monarch.ssh.names``. Without any, all jobs have an empty id, and wait for hosts to join."""

    requests_gpus = False

    def __init__(self, options: Options, folder: Path) -> None:
        super().__init__(options.names, folder)
        self._options = options
        self._refused: set[str] = set()

    def _starter(self, name: str, host: str, index: int, command: Sequence[str]) -> list[str]:
        remote = ["exec", "env", f"{HOST_INDEX}={index}", f"{HOST_NAME}={host}", *command]
        # Python must not start in the home folder, where a clone would hide the installed package.
        return [*self._options.ssh, host, f"cd {shlex.quote(os.getcwd())} || cd /; {shlex.join(remote)}"]

    def _lack_of(self, hosts: int) -> JobEnded:
        return JobEnded(f"{hosts} hosts are needed, and {len(self._free)} of monarch.ssh.names are free")

    async def _explain(self, host: str, code: int, said: str) -> None:
        if code == SSH_ERROR and REFUSALS.search(said):
            self._refused.add(host)
            if self._refused >= set(self.own_hosts):
                raise LaunchError(f"ssh has refused every host of monarch.ssh.names, last {host}: {said}")

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        return await super().submit(name, hosts, command, exclude) if self.own_hosts else ""

    async def host_addresses(self) -> list[str]:
        """Return the hosts' names or addresses, without user names."""
        return [name.rpartition("@")[2] for name in self.own_hosts]

    async def pending_reason(self, job: str) -> str:
        if not job:
            return f"run on another host: monarch-titan join {shlex.quote(str(self._folder))}"
        return await super().pending_reason(job)

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        if not self.own_hosts:
            return "\n".join([f"monarch-titan join {shlex.quote(str(self._folder))}"] * hosts)
        return "\n".join(shlex.join(self._starter(name, "HOST", 0, command)) for _ in range(hosts))
