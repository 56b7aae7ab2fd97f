"""SLURM's commands, for both of its schedulers and for the agents in their jobs."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from monarch_titan.launch.contracts import output_of
from monarch_titan.options.schedulers import Slurm as Options
from monarch_titan.runtime.file_io import write_atomically

CONNECTION_VARIABLES = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT")

NO_ANSWER = re.compile("timed out|Unable to contact|Zero Bytes|standby")
"""Errors that are temporary whatever warnings precede them."""

GPU_ARGUMENT = re.compile(r"(^|\s)(-G|--gpus|--(gres|tres-per-task)[= ]\S*(gpu|shard|mps))")
"""An argument of sbatch or srun that requests GPUs."""

OWNS_JOB = "MONARCH_TITAN_OWNS_JOB"
"""Set for an agent whose job exists only for its run: the run has submitted it, or the controller is its script."""

CONTROLLER_NODE = "MONARCH_TITAN_CONTROLLER_NODE"
"""For an agent in the controller's batch job: the node of both the controller and the batch script."""

EPILOG = "hosts/end_job.sh"

EPILOG_SCRIPT = """\
#!/bin/sh
# SLURM runs this after each agent, and outside its container. The agent has left the file if its job is to end.
if rm "${0%/*}/$SLURM_JOB_ID.$SLURMD_NODENAME.end" 2> /dev/null; then
    unset SCANCEL_ACCOUNT SCANCEL_BATCH SCANCEL_INTERACTIVE SCANCEL_NAME SCANCEL_PARTITION SCANCEL_STATE
    exec scancel "$SLURM_JOB_ID"
fi
"""


def environment(keep: Sequence[str] = ()) -> dict[str, str]:
    """Return this process's variables without SLURM's, except those in ``keep``.

    They describe this process's own job, or are filters such as ``SQUEUE_PARTITION`` that would hide our jobs.
    """
    prefixes = ("SLURM_", "SBATCH_", "SRUN_", "SQUEUE_", "SCANCEL_", "SINFO_", "SCONTROL_")
    if "SLURM_JOB_ID" in os.environ:
        prefixes += ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL")
    kept = {*CONNECTION_VARIABLES, *keep}
    return {key: value for key, value in os.environ.items() if key in kept or not key.startswith(prefixes)}


async def run(program: str, *arguments: str, cluster: str = "", text: str = "", keep: Sequence[str] = ()) -> str:
    """Return the output of one of SLURM's commands in ``environment(keep)``. Raises as ``output_of`` does."""
    clusters = [f"--clusters={cluster}"] if cluster else []
    return await output_of(program, *clusters, *arguments, text=text, environment=environment(keep))


def device_counts(entries: Iterable[str]) -> dict[str, int]:
    """Add up generic resources such as ``gpu:h100:8`` by their names."""
    counts: dict[str, int] = {}
    for name, *_, count in (entry.split(":") for entry in entries):
        counts[name] = counts.get(name, 0) + int(count)
    return counts


def step_flags(options: Options) -> list[str]:
    """Return the flags of an ``srun`` that runs an agent."""
    # All ranks of a host are one SLURM task, so it is not pinned.
    # After sbatch --export=NONE, srun would not pass on what the script has exported.
    return ["--cpu-bind=none", "--export=ALL", *options.srun_arguments]


def one_node_flags(options: Options, folder: Path) -> list[str]:
    """Return those flags for one agent of a job that outlives its nodes. They need ``write_epilog``.

    Agents do not share a step: srun kills the tasks of all nodes if one has rebooted, even with ``--no-kill``.
    The last value of a flag counts, so the user's numbers of nodes and tasks, which are those of the job, do no harm.
    """
    return [f"--task-epilog={folder / EPILOG}", *step_flags(options), "--nodes=1", "--ntasks=1"]


def agent_command(options: Options, command: Sequence[str]) -> list[str]:
    """Return the command of an agent, in its container if it has one."""
    return [*options.prefix, options.python or command[0], *command[1:]]


def write_epilog(folder: Path) -> None:
    """Write the script that follows an ``end_request``, unless it is there. Raises OSError."""
    if not (folder / EPILOG).exists():  # on NFS, a host cannot read on in a file that was replaced
        write_atomically(folder / EPILOG, EPILOG_SCRIPT, mode=0o777)


def end_request(folder: Path) -> Path:
    """Return the file with which an agent has its job cancelled after its own exit. A container has no ``scancel``."""
    job = os.environ.get("SLURM_JOB_ID")
    node = os.environ.get("SLURMD_NODENAME")
    return (folder / EPILOG).with_name(f"{job}.{node}.end")
