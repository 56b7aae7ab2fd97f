"""Selection of a run's launcher. No other module knows all schedulers."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any

import psutil

from monarch_titan import upstream
from monarch_titan.control.events import Event
from monarch_titan.launch.agents.agent_hosts import AgentLauncher
from monarch_titan.launch.agents.host_table import MachineHealth
from monarch_titan.launch.agents.job_queue import agent_command
from monarch_titan.launch.agents.lending import EXTRA
from monarch_titan.launch.contracts import MeshLauncher, Scheduler
from monarch_titan.launch.local import LocalLauncher, local_devices, ranks_per_gpu
from monarch_titan.launch.schedulers import own_job
from monarch_titan.launch.schedulers.kubernetes import KubernetesScheduler, label
from monarch_titan.launch.schedulers.monarch_job import MonarchJobs
from monarch_titan.launch.schedulers.skypilot import SkyPilotScheduler
from monarch_titan.launch.schedulers.slurm import SlurmScheduler
from monarch_titan.launch.schedulers.slurm_allocation import SlurmAllocation
from monarch_titan.launch.schedulers.ssh import SshScheduler
from monarch_titan.options.schedulers import BUILT_IN, PLUGINS
from monarch_titan.options.sections import Monarch
from monarch_titan.runtime.addresses import address_towards, is_external
from monarch_titan.runtime.secret_values import fully_redacted
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import RESOLVE_SECONDS

DEFAULT_ROUTE = ("192.0.2.1", "2001:db8::1")
"""Addresses reserved for documentation. They are only used to look up a route; no packet is sent."""

RESOLVED_HOSTS = 8
"""Number of hosts that are tried to find the route to the cluster."""


def scheduler(monarch: Monarch, folder: Path) -> Scheduler:
    """Build the scheduler that ``monarch.scheduler`` names. Its jobs write their logs to the run's folder."""
    if monarch.scheduler == "ssh":
        return SshScheduler(monarch.ssh, folder)
    if monarch.scheduler == "allocation":
        return SlurmAllocation(monarch.slurm, folder, own_job.slurm_job())
    if monarch.scheduler == "kubernetes":
        return KubernetesScheduler(monarch.kubernetes, folder.name)
    if monarch.scheduler == "skypilot":
        return SkyPilotScheduler(monarch.skypilot, label(folder.name))
    if monarch.scheduler == "monarch":
        return MonarchJobs(monarch.job, folder)
    if monarch.scheduler not in BUILT_IN:
        return PLUGINS[monarch.scheduler].load()(monarch, folder)
    gpus = 0 if monarch.require_gpus is False else monarch.procs_per_host
    return SlurmScheduler(monarch.slurm, folder, gpus, outlives_nodes=monarch.extra_hosts > 0)


def planned(monarch: Monarch, folder: Path) -> list[str]:
    """Return the commands or manifests that a run would submit at its start; none for a local run."""
    if monarch.scheduler == "local":
        return []
    counts = {"replica": monarch.num_replicas, "spare": monarch.spares}
    names = [f"{kind}{number}" for kind, count in counts.items() for number in range(count)]
    backend = scheduler(monarch, folder)
    jobs = [(name, monarch.hosts_per_replica) for name in names] + [(EXTRA, 1)] * _extra_hosts(monarch)
    return [fully_redacted(backend.dry_run(name, hosts, agent_command(folder, name))) for name, hosts in jobs]


def _extra_hosts(monarch: Monarch) -> int:
    if monarch.scheduler == "allocation" and (job := own_job.slurm_job()) is not None:
        return max(0, len(job.resources) - monarch.hosts_in_use)
    return monarch.extra_hosts


@contextlib.asynccontextmanager
async def launcher(
    monarch: Monarch,
    folder: Path,
    needs: dict[str, Any],
    log: Callable[[Event], None],
    lacking: int = 0,
    health: dict[str, MachineHealth] | None = None,
) -> AsyncGenerator[MeshLauncher]:
    """Yield the run's launcher, and release all its hosts on exit.

    Args:
        needs: files and package versions that remote hosts must have, see ``AgentLauncher``.
        lacking: see ``HostLender``.
        health: what the command's earlier starts know about the machines. It gets what this one finds.
    """
    if monarch.scheduler == "local":
        upstream.listen_privately()
        devices = local_devices()
        sharing = 1 if devices is None else ranks_per_gpu(monarch, len(devices.names))
        yield LocalLauncher(devices, monarch.procs_per_host, sharing)
        return
    tls = tls_environment(monarch)
    start = {
        "preload": monarch.fork_server is not False,
        "single_rank": monarch.procs_per_host == 1,
        "tls": tls,
        "kernels": needs.get("kernels", []),
    }
    backend = scheduler(monarch, folder)
    async with AgentLauncher(
        backend,
        folder,
        monarch.controller_address or await default_address(backend),
        hosts=monarch.hosts_per_replica,
        timeout=monarch.controller_timeout_seconds,
        start=start,
        needs={"files": [*needs["files"], *tls.values()], "versions": needs["versions"]},
        gpus=0 if monarch.host_check == "none" else monarch.procs_per_host,
        require_gpus=monarch.require_gpus,
        ranks=monarch.procs_per_host,
        log=log,
        network=monarch.network,
        extra=_extra_hosts(monarch),
    ) as hosts:
        hosts.lending.holds_copies = monarch.recovery.copies > 0
        hosts.lending.min_replicas = monarch.replicas_needed(1)
        hosts.lending.lacking = lacking
        hosts.table.health.update(health or {})
        yield hosts
        if health is not None:
            health.update(hosts.table.health)


def tls_environment(monarch: Monarch) -> dict[str, str]:
    """Return the environment variables that name the user's certificate files; none if the run makes its own."""
    files = monarch.tls.cert, monarch.tls.key, monarch.tls.ca
    return {name: str(Path(file).absolute()) for name, file in zip(upstream.TLS, files, strict=True) if file}


async def default_address(backend: Scheduler) -> str:
    """Return this host's address on the route to the hosts, else on the default route, else on any interface.

    The default route of a login node leads to the internet, and compute nodes often cannot reach that address.
    """
    hosts = (
        await backend.host_addresses() if isinstance(backend, SlurmScheduler | SlurmAllocation | SshScheduler) else []
    )
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(RESOLVE_SECONDS):
            if address := await run_in_thread(lambda: address_towards(hosts[:RESOLVED_HOSTS])):
                return address
    entries = [entry for entries in psutil.net_if_addrs().values() for entry in entries]
    own = [entry.address for family in (socket.AF_INET, socket.AF_INET6) for entry in entries if entry.family == family]
    return address_towards(DEFAULT_ROUTE) or next(filter(is_external, own), socket.gethostname())
