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

PERMANENT_REASONS = {
    *("AssocMaxNodePerJobLimit", "BadConstraints", "InvalidAccount", "InvalidQOS", "PartitionConfig"),
    *("PartitionNodeLimit", "PartitionTimeLimit", "QOSMaxNodePerUserLimit"),
}
"""Pending reasons that waiting does not resolve. sbatch accepts such jobs without a warning."""

TEMPORARY_ERRORS = ("Unable to contact", "timed out", "temporarily")
"""Parts of SLURM's error messages that indicate a temporary problem rather than a wrong request."""

QUEUED, RUNNING = ("PENDING", "CONFIGURING", "REQUEUED"), ("RUNNING", "COMPLETING", "SUSPENDED")


class Slurm:
    """Submits jobs with ``sbatch``.

    Args:
        log: file for the output of a job's hosts; ``%x`` stands for the job name.
    """

    def __init__(self, options: Options, log: Path) -> None:
        self._options, self._log = options, log

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        # The controller may run in a job itself, whose variables must not reach the new job.
        prefixes = ("SLURM_", "SBATCH_", "SRUN_")
        environment = {
            key: value for key, value in os.environ.items() if not key.startswith(prefixes) or key == "SLURM_CONF"
        }
        try:
            sbatch = self._sbatch(name, hosts, exclude)
            output = await output_of(*sbatch, text=self._script(command), environment=environment)
        except CommandFailed as failure:
            if any(text in str(failure) for text in TEMPORARY_ERRORS):
                raise
            raise LaunchError(str(failure)) from failure
        return output.partition(";")[0]  # a cluster name may follow the job id

    def _sbatch(self, name: str, hosts: int, exclude: Sequence[str] = ()) -> list[str]:
        flags = {
            key: getattr(self._options, key) for key in ("partition", "account", "qos", "time", "constraint", "gres")
        }
        return [
            *("sbatch", "--parsable", "--no-requeue", f"--job-name={name}", f"--output={self._log}"),
            *(f"--nodes={hosts}", "--ntasks-per-node=1"),
            *(f"--{key}={value}" for key, value in flags.items() if value),
            *(["--exclusive", "--mem=0"] if self._options.exclusive else []),
            *([f"--exclude={','.join(exclude)}"] if exclude else []),
            *self._options.arguments,
        ]

    def _script(self, command: Sequence[str]) -> str:
        # A failing host must not kill the others. All ranks of a host are one SLURM task, so it is not pinned.
        run = f"exec srun --kill-on-bad-exit=0 --cpu-bind=none {shlex.join(command)}"
        return "".join(f"{line}\n" for line in ("#!/bin/bash", self._options.setup, run) if line)

    async def pending_reason(self, job: str) -> str:
        try:
            answer = await output_of("squeue", "--noheader", f"--jobs={job}", "--states=all", "--format=%T %r")
        except CommandFailed as failure:
            if "Invalid job id" in str(failure):  # SLURM forgets a job some minutes after its end
                raise JobEnded(f"SLURM has no job {job}") from failure
            raise
        state, _, reason = answer.partition(" ")
        if reason in PERMANENT_REASONS:
            raise LaunchError(f"SLURM will never start job {job}: {reason}")
        if state in QUEUED:
            return "" if reason == "None" else reason
        if state in RUNNING:
            return ""
        raise JobEnded(f"SLURM job {job} has ended: {state.lower() or 'unknown'}")

    async def seconds_left(self, job: str) -> float | None:
        left = await output_of("squeue", "--noheader", f"--jobs={job}", "--format=%L")
        if re.fullmatch(r"(\d+-)?[\d:]+", left) is None:  # such as UNLIMITED
            return None
        days, _, clock = left.rpartition("-")
        parts = [float(part) for part in clock.split(":")]
        return 86_400 * int(days or 0) + sum(part * 60**power for power, part in enumerate(reversed(parts)))

    async def cancel(self, job: str) -> None:
        await output_of("scancel", job)

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return f"{shlex.join(self._sbatch(name, hosts))} <<'EOF'\n{self._script(command)}EOF"
