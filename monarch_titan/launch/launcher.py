"""Who lends a run its hosts: the only place that knows all schedulers."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any

import psutil

from monarch_titan import upstream
from monarch_titan.control.events import Event
from monarch_titan.launch.agent_hosts import AgentLauncher, command
from monarch_titan.launch.contracts import MeshLauncher, Scheduler
from monarch_titan.launch.kubernetes import Kubernetes, label
from monarch_titan.launch.local import LocalLauncher, own_devices
from monarch_titan.launch.skypilot import SkyPilot
from monarch_titan.launch.slurm import Slurm
from monarch_titan.launch.ssh import Ssh
from monarch_titan.options.sections import Monarch

ANYWHERE = ("192.0.2.1", 9)
"""Of documentation: nothing is sent there, the kernel only says which way it would go."""


def scheduler(monarch: Monarch, folder: Path) -> Scheduler:
    """The one that ``monarch.scheduler`` names; its jobs log in the run's folder."""
    if monarch.scheduler == "ssh":
        return Ssh(monarch.ssh, folder)
    if monarch.scheduler == "kubernetes":
        return Kubernetes(monarch.kubernetes, folder.name)
    if monarch.scheduler == "skypilot":
        return SkyPilot(monarch.skypilot, label(folder.name))
    return Slurm(monarch.slurm, folder / "hosts" / "%x.log")


def planned(monarch: Monarch, folder: Path) -> list[str]:
    """What a run would submit at its start, as a person would type it; nothing on this machine."""
    if monarch.scheduler == "local":
        return []
    names = [f"{kind}{number}" for kind, count in _wanted(monarch) for number in range(count)]
    asked = scheduler(monarch, folder)
    return [asked.described(name, monarch.hosts_per_replica, command(folder, name)) for name in names]


def _wanted(monarch: Monarch) -> list[tuple[str, int]]:
    return [("replica", monarch.num_replicas), ("spare", monarch.spares)]


@contextlib.asynccontextmanager
async def launcher(
    monarch: Monarch, folder: Path, needs: dict[str, Any], log: Callable[[Event], None]
) -> AsyncGenerator[MeshLauncher]:
    """Lends hosts until the end, when nothing of them is left.

    Args:
        needs: what other machines must have, see ``AgentLauncher``.
    """
    if monarch.scheduler == "local":
        yield LocalLauncher(own_devices(), monarch.procs_per_host)
        return
    tls = tls_environment(monarch)
    start = {"forks": monarch.fork_server, "alone": monarch.procs_per_host == 1, "tls": tls}
    async with AgentLauncher(
        scheduler(monarch, folder),
        folder,
        monarch.controller_address or own_address(),
        hosts=monarch.hosts_per_replica,
        start=start,
        needs={**needs, "files": [*needs["files"], *tls.values()]},
        accelerators=0 if monarch.host_check == "none" else monarch.procs_per_host,
        log=log,
    ) as hosts:
        yield hosts


def tls_environment(monarch: Monarch) -> dict[str, str]:
    """What all processes need to encrypt what Monarch sends; nothing where it is to be plain."""
    given = monarch.tls.cert, monarch.tls.key, monarch.tls.ca
    return {name: str(Path(file).absolute()) for name, file in zip(upstream.TLS, given, strict=True) if file}


def own_address() -> str:
    """Of this machine: that of its default route, else the first that leads anywhere."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.connect(ANYWHERE)
        return str(probe.getsockname()[0])
    found = (each.address for addresses in psutil.net_if_addrs().values() for each in addresses)
    numbers = [address for address in found if address.count(".") == 3 and not address.startswith("127.")]
    return numbers[0] if numbers else socket.gethostname()
