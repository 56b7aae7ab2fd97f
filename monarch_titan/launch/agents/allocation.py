"""The hosts that are lent to one replica or spare."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from monarch_titan import upstream
from monarch_titan.launch.agents.host_network import HostNetwork
from monarch_titan.launch.agents.host_table import HostSlot, HostTable
from monarch_titan.launch.agents.job_queue import JobQueue
from monarch_titan.launch.agents.lending import HostLender
from monarch_titan.launch.agents.time_limit_moves import until_move
from monarch_titan.runtime.addresses import host_port
from monarch_titan.runtime.tasks import first_result

if TYPE_CHECKING:
    from monarch.actor import HostMesh


class LentHosts:
    """Implements ``launch.contracts.MeshAllocation`` for hosts that have just been lent, and so are ready."""

    environment: dict[str, str] = {}  # noqa: RUF012 (the agents set the environment)

    def __init__(
        self, slots: list[HostSlot], table: HostTable, queue: JobQueue, lending: HostLender, network: HostNetwork
    ) -> None:
        self._slots = slots
        self._table = table
        self._queue = queue
        self._lending = lending
        self._network = network
        self.members = [slot.host for slot in slots if slot.host is not None]
        self.names: Sequence[str] = [slot.name for slot in slots]
        self.address = self.members[0].address
        self.start = self.members[0].start
        self.probes = [host.probe for host in self.members]
        self._link_fault = ""
        self._suspected: dict[str, str] = {}
        """Name -> the reason for which its failures have excluded a host."""
        self._struck_twice: list[str] = []
        self._is_released = False

    @functools.cached_property
    def hosts(self) -> HostMesh:
        from monarch.actor import attach_to_workers

        workers = [upstream.worker_address(f"tls://{host_port(host.address, host.port)}") for host in self.members]
        return attach_to_workers(name=self._slots[0].job.name, ca="trust_all_connections", workers=workers)

    async def lost(self) -> str:
        """Wait until a host is lost or fails a link test; return its name and the cause."""
        if self._link_fault:
            return self._link_fault
        ends = [end for host in self.members for end in (host.lost, host.rejected)]
        if not any(end.done() for end in ends):  # lost_already() does not wait
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        return next(end for end in ends if end.done()).result()

    async def memory_kill(self) -> str:
        kills = [asyncio.shield(host.memory_kill) for host in self.members if host.memory_kill is not None]
        return next(filter(None, await asyncio.gather(*kills)), "")

    async def diagnose_links(self, cause: str) -> str:
        cause, excluded = await self._network.diagnose(self.members, cause)
        if excluded:
            self._link_fault = cause  # pending calls of lost() must not overtake the replica's own failure report
        return cause

    async def wait_for_exit(self, host: int, pid: int) -> None:
        await asyncio.shield(self.members[host].watch(pid))  # exit_code() needs the result later

    async def first_exit(self, start: str) -> int:
        return await first_result(*(host.first_exit(start) for host in self.members))

    async def exit_code(self, pid: int) -> int | None:
        live = [host for host in self.members if not host.lost.done()]
        reported = [host for host in live if pid in host.exits and host.exits[pid].done()]
        codes = await asyncio.gather(*(host.exit_code(pid) for host in reported or live))
        return next((code for code in codes if code is not None), None)

    async def near_time_limit(self) -> float:
        return await until_move(self._slots, self._table, self._lending, self._queue.waits)

    async def stopping(self) -> None:
        await first_result(*(host.stopping.wait() for host in self.members))

    def stay_after_sigterm(self, *, stay: bool) -> None:
        for host in self.members:
            host.connection.send(stay=stay)

    def hand_over(self, name: str) -> None:
        self._lending.hand_over(self._slots, name)

    def note_failure(self, names: Collection[str], *, is_gpu_fault: bool) -> None:
        for name in names:
            health = self._table.health[name]
            health.failures += 1
            if is_gpu_fault and health.strikes.add():
                self._exclude([name], "its GPUs have reported a fault twice")
        self._table.changes.notify()

    def suspect(self, names: Collection[str], reason: str, *, longer_each_time: bool) -> None:
        if not self._is_explained:
            self._exclude([name for name in self.names if name in names], reason, longer_each_time=longer_each_time)

    def _exclude(self, names: list[str], reason: str, *, longer_each_time: bool = True) -> None:
        self._suspected |= dict.fromkeys(names, reason)
        self._table.suspect(names, reason, longer_each_time=longer_each_time)

    def readmit(self) -> None:
        for name, reason in self._suspected.items():
            self._table.readmit(name, reason)
        self._suspected = {}

    @property
    def _is_explained(self) -> bool:
        """Whether a host is already known to be bad or lost."""
        return any(slot.bad or slot.lost for slot in self._slots)

    def note_wrong_numbers(self) -> bool:
        hosts = {slot.name: self._table.health[slot.name] for slot in self._slots}
        self._struck_twice = []
        for name, health in hosts.items():
            health.failures += 1
            if health.strikes.add():
                self._struck_twice.append(name)
        self._table.changes.notify()
        return bool(self._struck_twice)

    async def pass_check(self) -> bool:
        faults = await asyncio.gather(*(host.check() for host in self.members))
        for slot, fault in zip(self._slots, faults, strict=True):
            if fault:
                self._table.note_fault(slot, fault)
        return not any(slot.bad for slot in self._slots)

    async def release(self, *, bad: str = "", replace: bool = False) -> None:
        if self._is_released:
            return
        self._is_released = True
        name = self._slots[0].owner
        if bad and not self._is_explained:
            self._table.suspect(self._struck_twice or list(self.names), bad)
        if name in self._lending.moving:
            self._lending.moving.remove(name)
        if replace:
            self._lending.expect(name)
        self._lending.take_back(self._slots)
        for job in {slot.job for slot in self._slots if slot.lost}:
            self._queue.ask_about(job)
