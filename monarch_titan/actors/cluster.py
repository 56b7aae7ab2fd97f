"""What a controller starts things with: Monarch's processes on the hosts that a launcher lends."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import cloudpickle
import monarch.actor

from monarch_titan.actors.forkserver import ForkServer
from monarch_titan.actors.processes import LighthouseProcess, ProcessStarter, ReplicaProcesses
from monarch_titan.actors.trainer import Setup
from monarch_titan.control.contracts import Allocation, Launch
from monarch_titan.control.events import Event, LighthouseStarted, ReplicaStarted, Report, SpareStarted
from monarch_titan.launch.contracts import MeshAllocation, MeshLauncher, reserved_port

if TYPE_CHECKING:
    from monarch_titan.options.sections import Monarch
    from monarch_titan.training.trainer import MonarchTrainer


LAUNCHES = 32
"""Replicas that are started at a time: where a hundred start at once, each waits for the others, and Monarch gives up a
process that is not up after 30 s."""

PROCESSES = 2 * LAUNCHES
"""Processes that are started at a time on one machine: as many as those of LAUNCHES replicas of one rank."""


def launches(monarch: Monarch) -> int:
    """How many replicas are started at a time."""
    return max(1, PROCESSES // (monarch.procs_per_host + 1)) if monarch.scheduler == "local" else LAUNCHES


class MonarchCluster:
    """Starts replicas, spares and the lighthouse; on leaving the ``async with`` block, none of their processes is left.

    Args:
        folder: the run's.
        forks: whether processes come from a fork server, within a second.
        log: takes every event, in order.
    """

    def __init__(
        self,
        config: MonarchTrainer.Config,
        folder: Path,
        launcher: MeshLauncher,
        log: Callable[[Event], None],
        *,
        forks: bool,
    ) -> None:
        self._config, self._folder, self._launcher, self._log = config, folder, launcher, log
        self._pickled = cloudpickle.dumps(config)
        self._fork_server = ForkServer(["monarch_titan.actors.preload"], folder / "forkserver.log") if forks else None
        self._starting = asyncio.Semaphore(launches(config.monarch))

    async def __aenter__(self) -> MonarchCluster:
        if self._fork_server is not None:
            self._fork_server.start()
        monarch_section = self._config.monarch
        self._bootstrap = monarch.actor.unhandled_fault_hook = ProcessStarter(
            self._fork_server,
            needs_it=bool(monarch_section.fork_server),
            alone=monarch_section.shards * monarch_section.ranks_per_replica + monarch_section.spares == 1,
        )
        self._port, self._reports = monarch.actor.Channel[Any].open()
        self._lighthouse_port, self._reserved = reserved_port()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._fork_server is not None:
            self._fork_server.stop()  # and with it what Monarch would wait for
        await self._bootstrap.all_stopped()
        self._reserved.close()

    async def hand_on(self, receive: Callable[[Event | Report], None]) -> None:
        """Call ``receive`` with every message of the trainers; never returns."""
        while True:
            message = await self._reports.recv()
            if isinstance(message, ReplicaStarted | SpareStarted):
                self._bootstrap.watch([*message.pids.values(), message.actor_pid])
            receive(message)

    # What the controller calls ---------------------------------------------------------------------------------------

    async def allocate(self, name: str) -> MeshAllocation:
        return await self._launcher.allocate(name)

    async def launch(self, launch: Launch, hosts: Allocation) -> ReplicaProcesses:
        return await self._start(hosts, launch, spare=None)

    async def launch_spare(self, number: int, hosts: Allocation) -> ReplicaProcesses:
        return await self._start(hosts, None, spare=number)

    async def _start(self, lent: Allocation, launch: Launch | None, spare: int | None) -> ReplicaProcesses:
        hosts = cast("MeshAllocation", lent)  # by allocate()
        setup = Setup(
            config=self._pickled,
            lighthouse=self._lighthouse_address,
            stall_timeout_seconds=self._config.monarch.recovery.stall_timeout_seconds,
            spare=spare,
            dump_folder=self._folder,
            log_bytes=self._config.monarch.log_megabytes * 10**6,
        )
        ranks = self._config.monarch.procs_per_host
        async with self._starting:
            return await ReplicaProcesses.launch(hosts, setup, launch, ranks, self._port, self._bootstrap)

    @property
    def _lighthouse_address(self) -> str:
        return f"http://{self._launcher.address}:{self._lighthouse_port}"

    async def start_lighthouse(self, attempt: int, replicas_needed: int) -> LighthouseProcess:
        options = self._config.monarch.lighthouse
        options = dataclasses.replace(options, join_timeout_ms=self._config.monarch.join_timeout_ms)
        lighthouse = await LighthouseProcess.launch(
            monarch.actor.this_host(),
            self._launcher.address,
            self._lighthouse_port,
            replicas_needed,
            options,
            self._bootstrap,
        )
        self._log(LighthouseStarted(address=self._lighthouse_address, attempt=attempt, pid=lighthouse.pid))
        return lighthouse
