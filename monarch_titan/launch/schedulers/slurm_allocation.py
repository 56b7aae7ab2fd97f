"""The nodes of the SLURM job in which the controller runs, with one ``srun`` for each."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import HOST_INDEX, HOST_NAME, LEFT_THE_JOB, CommandFailed, JobEnded, NoCapacity
from monarch_titan.launch.schedulers import own_job, slurm_commands
from monarch_titan.launch.schedulers.named_hosts import NamedHosts
from monarch_titan.options.schedulers import Slurm as Options
from monarch_titan.runtime.timeouts import AGENT_EXIT_SECONDS, NODE_POLL_SECONDS, SRUN_EXIT_SECONDS

JOB_VARIABLES = ("SLURM_JOB_ID", "SLURM_WORKING_CLUSTER", "SLURM_STEPMGR", "SLURM_NETWORK")
"""Those of SLURM's variables that ``srun`` needs. The others would give an agent one task's share of its node."""

ANY_NODE = "NODE"


class SlurmAllocation(NamedHosts):
    """Implements ``OneAllocation``.

    Args:
        job: None for a dry run outside a job.
    """

    def __init__(self, options: Options, folder: Path, job: own_job.SlurmJob | None) -> None:
        self._job = job or own_job.SlurmJob(number="", resources={ANY_NODE: {}})
        super().__init__(list(self._job.resources), folder)
        self._options = options
        self.requests_gpus = self._job.gpus_per_node > 0
        self._asked_at = -math.inf

    def _starter(self, name: str, host: str, index: int, command: Sequence[str]) -> list[str]:
        # SLURM may still count the step of an agent that was lost with its node, so steps overlap.
        flags = [f"--job-name={name}", f"--nodelist={host}", "--overlap"]
        flags += slurm_commands.one_node_flags(self._options, self._folder)
        # By itself, a step gets all GPUs of its node only if the job has requested them per node.
        gres = ",".join(f"{kind}:{count}" for kind, count in self._job.resources[host].items())
        if gres and not slurm_commands.GPU_ARGUMENT.search(" ".join(self._options.srun_arguments)):
            flags.append(f"--gres={gres}")
        return ["srun", *flags, *slurm_commands.agent_command(self._options, command)]

    def _environment(self, host: str, index: int) -> dict[str, str]:
        variables = {HOST_INDEX: str(index), HOST_NAME: host}
        if self._job.controller_node:
            variables[slurm_commands.CONTROLLER_NODE] = self._job.controller_node
            if os.environ.get("SLURM_TASK_PID") == str(os.getpid()):
                variables[slurm_commands.OWNS_JOB] = "1"
        return slurm_commands.environment(JOB_VARIABLES) | variables

    def _lack_of(self, hosts: int) -> JobEnded:
        return NoCapacity(f"job {self._job.number} has no other node")

    async def _explain(self, host: str, code: int, said: str) -> str | None:
        return None if host in await self.hosts_left() else LEFT_THE_JOB

    def _repeats_exit_code(self, line: str) -> bool:
        return ": task 0: Exited with exit code" in line

    async def _stop(self, process: asyncio.subprocess.Process) -> None:
        """Let a released agent exit by itself first, because ``srun`` kills its task on SIGTERM."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), AGENT_EXIT_SECONDS)
        try:
            await asyncio.wait_for(super()._stop(process), SRUN_EXIT_SECONDS)
        except TimeoutError:  # its node does not answer
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        slurm_commands.write_epilog(self._folder)
        return await super().submit(name, hosts, command, exclude)

    async def hosts_left(self) -> list[str]:
        if (now := asyncio.get_running_loop().time()) >= self._asked_at + NODE_POLL_SECONDS:
            self._asked_at = now
            with contextlib.suppress(CommandFailed, LaunchError):
                if left := set(await own_job.nodes_left(self._job.number)):
                    self.own_hosts[:] = filter(left.__contains__, self.own_hosts)
                    self._free = [name for name in self._free if name in left]
        return self.own_hosts

    async def host_addresses(self) -> list[str]:
        """Return the addresses or names of the job's nodes, the controller's own last."""
        names = sorted(self.own_hosts, key=lambda name: name == os.environ.get("SLURMD_NODENAME"))
        with contextlib.suppress(CommandFailed, LaunchError):
            sinfo = "sinfo", "--all", "--noheader", "--Node", "--format=%N %o", f"--nodes={','.join(names)}"
            words = (await slurm_commands.run(*sinfo)).split()
            addresses = dict(zip(words[::2], words[1::2], strict=False))
            return [addresses.get(name, name) for name in names]
        return names

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        taken, self._free = self._free[:hosts], self._free[hosts:]
        nodes = taken if self._job.number else [ANY_NODE] * hosts
        return "\n".join(shlex.join(self._starter(name, node, 0, command)) for node in nodes)
