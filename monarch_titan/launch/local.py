"""Replicas on this machine.

The accelerators of this machine, shared out among replicas by the variables that users and schedulers set, too.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from monarch_titan import upstream
from monarch_titan.control.faults import send_here
from monarch_titan.launch.contracts import ADDRESS

if TYPE_CHECKING:
    from monarch.actor import HostMesh


def own_devices() -> Devices | None:
    """This machine's accelerators, without touching them; None where there are none."""
    if (kind := upstream.accelerator()) is None:
        return None
    import torch

    count = torch.get_device_module(kind).device_count()
    return Devices.visible(os.environ, count, rocm=torch.version.hip is not None)


class LocalLauncher:
    """Lends this machine to everybody, and each of its accelerators to one at a time.

    Args:
        devices: what there is to share out; None where processes need none.
        each: how many a replica needs.
    """

    address = upstream.LOOPBACK
    signal = staticmethod(send_here)

    def __init__(self, devices: Devices | None = None, each: int = 0) -> None:
        self._devices, self._each = devices, each
        self._free = list(devices.names) if devices is not None else []
        self._returned = asyncio.Event()

    async def allocate(self, name: str) -> ThisMachine:
        """There is room at once, unless others have the accelerators: then it comes when they give them back."""
        if self._devices is None:
            return ThisMachine(self, {})
        while len(self._free) < self._each:
            self._returned.clear()
            await self._returned.wait()
        taken, self._free = tuple(self._free[: self._each]), self._free[self._each :]
        return ThisMachine(self, self._devices.environment(taken, name), taken)

    def take_back(self, devices: tuple[str, ...]) -> None:
        """Have others use these."""
        self._free += devices
        self._returned.set()


class ThisMachine:
    """The machine that the controller runs on, with some of its accelerators."""

    start = None

    def __init__(self, launcher: LocalLauncher, environment: dict[str, str], devices: tuple[str, ...] = ()) -> None:
        self.address, self.environment = launcher.address, {ADDRESS: launcher.address, **environment}
        self._launcher, self._devices = launcher, devices

    @property
    def hosts(self) -> HostMesh:
        from monarch.actor import this_host

        return this_host()

    async def lost(self) -> str:
        """Never returns: we would be gone, too."""
        return await asyncio.get_running_loop().create_future()

    async def end_of(self, host: int, pid: int) -> None:
        """Never returns: whoever asks can see it."""
        await self.lost()

    async def exit_code(self, pid: int) -> int | None:
        """Its own fork server knows."""
        return None

    async def runs_out(self) -> None:
        """Never returns."""
        await self.lost()

    async def release(self, *, bad: bool = False) -> None:
        devices, self._devices = self._devices, ()
        if devices:
            self._launcher.take_back(devices)


CUDA, HIP = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"

PART = "MIG-"
"""How the names of parts of a GPU begin. A process sees only the first that it is given."""


@dataclass(frozen=True, slots=True)
class Devices:
    """Accelerators by the names that they have in an environment variable, which may be numbers."""

    variable: str
    names: tuple[str, ...]

    @classmethod
    def visible(cls, environment: Mapping[str, str], count: int, *, rocm: bool) -> Devices:
        """Those that a process may use now.

        Args:
            count: how many torch finds, which may be fewer than the variable names.
            rocm: whether they are AMD's. Their runtime takes either variable, its own first; what is in
                ``ROCR_VISIBLE_DEVICES`` is numbered anew before.
        """
        variable = HIP if rocm and (HIP in environment or CUDA not in environment) else CUDA
        named = [name.strip() for name in environment.get(variable, "").split(",") if name.strip()]
        if named and named[0].startswith(PART):
            return cls(variable, tuple(named))
        return cls(variable, tuple(named or map(str, range(count)))[:count])

    def environment(self, names: tuple[str, ...], owner: str) -> dict[str, str]:
        """What makes a process use these only.

        Parts of one GPU are one device to NCCL, which refuses to join them unless they are on different hosts.
        """
        apart = {"NCCL_HOSTID": owner} if names[0].startswith(PART) else {}
        return {self.variable: ",".join(names), **apart}
