"""The GPUs of each host that a run pays for, and notes on those that it would leave idle."""

from __future__ import annotations

import contextlib
import re
from typing import TYPE_CHECKING

from monarch_titan.errors import ConfigError
from monarch_titan.launch.schedulers import own_job
from monarch_titan.launch.schedulers.slurm import whole_node_gpus

if TYPE_CHECKING:
    from monarch_titan.options.sections import Monarch


def requested_gpus(monarch: Monarch) -> int | None:
    """Return the GPUs per host that the scheduler's options request, or that the controller's allocation has."""
    if monarch.scheduler == "allocation":
        job = own_job.slurm_job()
        return (job and job.gpus_per_node) or None
    requests = {
        "slurm": [entry for entry in monarch.slurm.gres.split(",") if entry.startswith("gpu")],
        "kubernetes": [f":{count}" for name, count in monarch.kubernetes.resources.items() if name.endswith("/gpu")],
        "skypilot": [monarch.skypilot.accelerators],
    }
    for request in filter(None, requests.get(monarch.scheduler, ())):
        count = re.search(r":(\d+)$", request)
        return int(count[1]) if count else 1
    return None


def idle_gpu_notes(monarch: Monarch) -> list[str]:
    """Return notes on GPUs and hosts that would be paid for without training. The hosts' own check finds the rest."""
    with contextlib.suppress(ConfigError):  # check_here reports a job that cannot be read
        return _rank_notes(monarch) + (_node_notes(monarch) if monarch.scheduler == "allocation" else [])
    return []


def _rank_notes(monarch: Monarch) -> list[str]:
    ranks = monarch.procs_per_host
    gpus = requested_gpus(monarch) or 0
    remedy = "raise it"
    if monarch.scheduler == "slurm" and monarch.slurm.exclusive and monarch.require_gpus is not False:
        remedy += ", or set monarch.slurm.exclusive = false"
        if (whole := whole_node_gpus(monarch.slurm)) is None and not gpus and ranks == 1:
            return [f"monarch.procs_per_host = 1 uses one GPU of each whole host: if they have more, {remedy}"]
        gpus = max(gpus, whole or 0)
    if ranks < gpus:
        return [
            f"monarch.procs_per_host = {ranks} leaves {gpus - ranks} of the {gpus} GPUs of each host idle: {remedy}"
        ]
    return []


def _node_notes(monarch: Monarch) -> list[str]:
    if (job := own_job.slurm_job()) is None:
        unset = "unless monarch.procs_per_host is set, it will be the job's GPUs per node; outside a job, it is 1"
        return [unset] if monarch.procs_per_host == 1 else []
    nodes = len(job.resources)
    extra = nodes - monarch.hosts_in_use
    if extra < monarch.extra_hosts:
        wanted = monarch.hosts_in_use + monarch.extra_hosts
        return [f"job {job.number} has {nodes} of the {wanted} nodes of all replicas, spares and extra hosts"]
    if extra > max(1, monarch.extra_hosts) and extra >= monarch.hosts_per_replica:
        remedy = f"raise monarch.num_replicas, or confirm them with monarch.extra_hosts = {extra}"
        return [f"{extra} of the {nodes} nodes of job {job.number} are idle as extra hosts: {remedy}"]
    return []
