"""SLURM: a batch job for each replica."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import CommandFailed, JobEnded, output_of
from monarch_titan.options.schedulers import Slurm as Options

NEVER = {
    *("AssocMaxNodePerJobLimit", "BadConstraints", "InvalidAccount", "InvalidQOS", "PartitionConfig"),
    *("PartitionNodeLimit", "PartitionTimeLimit", "QOSMaxNodePerUserLimit"),
}
"""Reasons for which a job waits that no waiting ends. sbatch takes such jobs without a word."""

BUSY = ("Unable to contact", "timed out", "temporarily")
"""What SLURM's commands say when it is not the request that is wrong."""

QUEUED, RUNNING = ("PENDING", "CONFIGURING", "REQUEUED"), ("RUNNING", "COMPLETING", "SUSPENDED")


class Slurm:
    """Submits with ``sbatch``.

    Args:
        log: the file that receives what the hosts of a job print; ``%x`` is the job's name.
    """

    def __init__(self, options: Options, log: Path) -> None:
        self._options, self._log = options, log

    async def submit(self, name: str, hosts: int, command: Sequence[str], without: Sequence[str] = ()) -> str:
        # Of a job that this process may run in, nothing must reach the new one.
        foreign = ("SLURM_", "SBATCH_", "SRUN_")
        environment = {
            key: value for key, value in os.environ.items() if not key.startswith(foreign) or key == "SLURM_CONF"
        }
        try:
            asked = self._sbatch(name, hosts, without)
            said = await output_of(*asked, text=self._script(command), environment=environment)
        except CommandFailed as failure:
            if any(word in str(failure) for word in BUSY):
                raise
            raise LaunchError(str(failure)) from failure
        return said.partition(";")[0]  # what follows is the cluster's name, where there are several

    def _sbatch(self, name: str, hosts: int, without: Sequence[str] = ()) -> list[str]:
        given = {
            key: getattr(self._options, key) for key in ("partition", "account", "qos", "time", "constraint", "gres")
        }
        return [
            *("sbatch", "--parsable", "--no-requeue", f"--job-name={name}", f"--output={self._log}"),
            *(f"--nodes={hosts}", "--ntasks-per-node=1"),
            *(f"--{key}={value}" for key, value in given.items() if value),
            *(["--exclusive", "--mem=0"] if self._options.exclusive else []),
            *([f"--exclude={','.join(without)}"] if without else []),
            *self._options.arguments,
        ]

    def _script(self, command: Sequence[str]) -> str:
        # One host that fails is to end no other one, and all ranks of a host are one task to SLURM.
        run = f"exec srun --kill-on-bad-exit=0 --cpu-bind=none {shlex.join(command)}"
        return "".join(f"{line}\n" for line in ("#!/bin/bash", self._options.setup, run) if line)

    async def waits_for(self, job: str) -> str:
        try:
            answer = await output_of("squeue", "--noheader", f"--jobs={job}", "--states=all", "--format=%T %r")
        except CommandFailed as failure:
            if "Invalid job id" in str(failure):  # it is forgotten some minutes after its end
                raise JobEnded(f"SLURM has no job {job}") from failure
            raise
        state, _, reason = answer.partition(" ")
        if reason in NEVER:
            raise LaunchError(f"SLURM will never start job {job}: {reason}")
        if state in QUEUED:
            return "" if reason == "None" else reason
        if state in RUNNING:
            return ""
        raise JobEnded(f"SLURM's job {job} is over: {state.lower() or 'unknown'}")

    async def seconds_left(self, job: str) -> float | None:
        left = await output_of("squeue", "--noheader", f"--jobs={job}", "--format=%L")
        if re.fullmatch(r"(\d+-)?[\d:]+", left) is None:  # such as UNLIMITED
            return None
        days, _, clock = left.rpartition("-")
        parts = [float(part) for part in clock.split(":")]
        return 86_400 * int(days or 0) + sum(part * 60**power for power, part in enumerate(reversed(parts)))

    async def cancel(self, job: str) -> None:
        await output_of("scancel", job)

    def described(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return f"{shlex.join(self._sbatch(name, hosts))} <<'EOF'\n{self._script(command)}EOF"
