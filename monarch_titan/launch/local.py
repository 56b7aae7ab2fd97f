"""Replicas on the controller's host, whose GPUs are divided among them with ``*_VISIBLE_DEVICES``."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from monarch_titan import upstream
from monarch_titan.control.contracts import RANKS_PER_GPU, HostAllocation
from monarch_titan.control.fault_injection import send_here
from monarch_titan.control.host_strikes import HostStrikes
from monarch_titan.launch.contracts import ADDRESS
from monarch_titan.launch.gpu_variables import CUDA, HIP
from monarch_titan.runtime.plurals import plural

if TYPE_CHECKING:
    from monarch.actor import HostMesh

    from monarch_titan.checkpoints.bucket.transfers import TransferHost
    from monarch_titan.options.sections import Monarch

MIG_PREFIX = "MIG-"
"""Prefix of the names of MIG instances. A process sees only the first instance that it is given."""


@dataclass(frozen=True, slots=True)
class VisibleDevices:
    """GPUs by their names or indices in an environment variable."""

    variable: str
    names: tuple[str, ...]

    @classmethod
    def visible(cls, environment: Mapping[str, str], count: int, *, rocm: bool) -> VisibleDevices:
        """Return the GPUs that are visible in an environment.

        Args:
            count: number of GPUs that torch finds, which may be fewer than the variable lists.
            rocm: whether they are AMD GPUs. ROCm reads both variables and prefers HIP's; the indices are relative to
                ``ROCR_VISIBLE_DEVICES``.
        """
        variable = HIP if rocm and (HIP in environment or CUDA not in environment) else CUDA
        named = [name.strip() for name in environment.get(variable, "").split(",") if name.strip()]
        if named and named[0].startswith(MIG_PREFIX):
            return cls(variable, tuple(named))
        return cls(variable, tuple(named or map(str, range(count)))[:count])

    def environment(self, names: tuple[str, ...], ranks_per_gpu: int = 1) -> dict[str, str]:
        """Return the environment variables that restrict a process to these GPUs."""
        is_shared = ranks_per_gpu > 1 or names[0].startswith(MIG_PREFIX)  # NCCL takes all instances for one GPU
        return {self.variable: ",".join(names), **({RANKS_PER_GPU: str(ranks_per_gpu)} if is_shared else {})}


def local_devices() -> VisibleDevices | None:
    """Return this host's GPUs without initializing them, or None if it has none."""
    if (kind := upstream.accelerator()) is None:
        return None
    import torch

    count = torch.get_device_module(kind).device_count()
    return VisibleDevices.visible(os.environ, count, rocm=torch.version.hip is not None)


def ranks_per_gpu(monarch: Monarch, gpus: int) -> int:
    """Return the ranks on the fullest GPU, if ``LocalLauncher`` divides so many."""
    if monarch.procs_per_host > gpus:
        return math.ceil(monarch.hosts_in_use / gpus) * monarch.procs_per_host
    return math.ceil(monarch.ranks_in_use / gpus)


def shortage_of_gpus(monarch: Monarch) -> str:
    """Say that this host has GPUs, but fewer than a local run has ranks. Returns "" otherwise."""
    devices = local_devices() if monarch.scheduler == "local" else None
    if devices is None or len(devices.names) >= monarch.ranks_in_use:
        return ""
    return f"this host has {plural(len(devices.names), 'GPU')} for {monarch.ranks_in_use} ranks"


@contextlib.contextmanager
def on_chosen_devices(monarch: Monarch) -> Generator[list[str]]:
    """Hide the GPUs from this process and its children if ``too_few_gpus`` says so. Yields the notes for the user."""
    if monarch.too_few_gpus == "refuse" or not (shortage := shortage_of_gpus(monarch)):
        yield []
    elif monarch.too_few_gpus == "share":
        yield [f"{shortage}, so the ranks take turns on a GPU"]
    else:
        with upstream.variables_set(upstream.NO_GPUS):
            yield [f"{shortage}, so the run trains on the CPU; for the GPU, set monarch.too_few_gpus=share"]


class LocalLauncher:
    """Allocates this host to all replicas, and each GPU to one replica at a time.

    Args:
        devices: GPUs to divide; None for a run on the CPU.
        per_replica: ranks of a replica.
        ranks_per_gpu: above 1, the least used GPUs are given out without a wait. If a replica has more ranks than the
            host has GPUs, all its ranks get the same one: TorchTitan takes one visible GPU, or one for each rank.
    """

    address = upstream.LOOPBACK
    signal = staticmethod(send_here)

    def __init__(self, devices: VisibleDevices | None = None, per_replica: int = 0, ranks_per_gpu: int = 1) -> None:
        self._devices = devices
        self._ranks_per_gpu = ranks_per_gpu
        self._replicas_on = dict.fromkeys(devices.names if devices is not None else (), 0)
        self._per_replica = 1 if per_replica > len(self._replicas_on) else per_replica
        self._released = asyncio.Event()

    async def allocate(self, name: str) -> LocalHost:
        """Return an allocation as soon as enough GPUs are free."""
        if self._devices is None:
            return LocalHost(self, {})
        while self._ranks_per_gpu == 1 and [*self._replicas_on.values()].count(0) < self._per_replica:
            self._released.clear()
            await self._released.wait()
        taken = tuple(sorted(self._replicas_on, key=self._replicas_on.__getitem__)[: self._per_replica])
        for device in taken:
            self._replicas_on[device] += 1
        return LocalHost(self, self._devices.environment(taken, self._ranks_per_gpu), taken)

    def be_patient_if(self, condition: Callable[[], bool]) -> None:
        """Do nothing: there are no jobs."""

    @property
    def shortage(self) -> None:
        return None

    def stop_preloading(self) -> None:
        """Do nothing: the only fork server has started with the run."""

    def keep_jobs(self, *, same_process: bool = False) -> None:
        """Do nothing: there are no jobs."""

    def movers(self) -> list[TransferHost]:
        """Return no host: this one has no agent."""
        return []

    def release(self, devices: tuple[str, ...]) -> None:
        """Make GPUs available to other replicas."""
        for device in devices:
            self._replicas_on[device] -= 1
        self._released.set()


class LocalHost(HostAllocation):
    """The controller's host with a share of its GPUs."""

    start = None
    probes = (None,)

    def __init__(self, launcher: LocalLauncher, environment: dict[str, str], devices: tuple[str, ...] = ()) -> None:
        self.address = launcher.address
        self.environment = {ADDRESS: launcher.address, **environment}
        self._launcher = launcher
        self._devices = devices
        self._strikes = HostStrikes()

    def note_wrong_numbers(self) -> bool:
        return self._strikes.add()

    @property
    def hosts(self) -> HostMesh:
        from monarch.actor import this_host

        return this_host()

    async def lost(self) -> str:
        """Never returns: the controller would be lost with this host."""
        return await asyncio.get_running_loop().create_future()

    async def diagnose_links(self, cause: str) -> str:
        """Return the cause unchanged: a single host has no links."""
        return cause

    async def wait_for_exit(self, host: int, pid: int) -> None:
        """Never returns: this host has no agent, and callers watch its processes directly."""
        await self.lost()

    async def first_exit(self, start: str) -> int:
        """Never returns: the controller asks its own fork server."""
        return await asyncio.get_running_loop().create_future()

    async def exit_code(self, pid: int) -> int | None:
        """Return None: this host has no agent."""
        return None

    async def near_time_limit(self) -> float:
        """Never returns: this host has no time limit."""
        return await asyncio.get_running_loop().create_future()

    async def stopping(self) -> None:
        """Never returns: the controller gets this host's signals itself."""
        await asyncio.get_running_loop().create_future()

    def stay_after_sigterm(self, *, stay: bool) -> None:
        """Do nothing: this host has no agent."""

    async def release(self, *, bad: str = "", replace: bool = False) -> None:
        devices = self._devices
        self._devices = ()
        if devices:
            self._launcher.release(devices)
