"""The controller's cluster: starts Monarch processes on the hosts that a launcher allocates."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import cloudpickle
import monarch.actor

from monarch_titan import upstream
from monarch_titan.actors.grace_time import GraceTime
from monarch_titan.actors.lighthouse import LighthouseProcess
from monarch_titan.actors.lighthouse_hosts import HostedLighthouse
from monarch_titan.actors.process_exit import ProcessExits, stop_mesh
from monarch_titan.actors.replica_processes import ReplicaProcesses
from monarch_titan.actors.trainer import Setup
from monarch_titan.control.contracts import Allocation, HostsLost, Launch, LighthouseServer
from monarch_titan.control.events import Event, LighthouseStarted, Report, Step
from monarch_titan.host.forkserver import PRELOADED, ForkServer, ForkServerError
from monarch_titan.host.forkserver_early import take_server
from monarch_titan.host.services import HostServer
from monarch_titan.launch.contracts import MeshAllocation, MeshLauncher, reserved_port
from monarch_titan.runtime import sigterm
from monarch_titan.runtime.addresses import host_port
from monarch_titan.runtime.tasks import first_result
from monarch_titan.titan import installed
from monarch_titan.training.state.store import Store

if TYPE_CHECKING:
    from monarch_titan.options.sections import Monarch
    from monarch_titan.training.trainer import MonarchTrainer


logger = logging.getLogger(__name__)

MAX_LAUNCHES = 32
"""Maximum number of replicas that start at once. A hundred would slow each other down, and Monarch gives up on a
process that is not ready after 30 s."""

MAX_LOCAL_STARTS = 2 * MAX_LAUNCHES
"""Maximum number of processes that start at once in a local run: MAX_LAUNCHES replicas with one rank each."""


def concurrent_launches(monarch: Monarch) -> int:
    """Return the number of replicas that may start at once."""
    return max(1, MAX_LOCAL_STARTS // (monarch.procs_per_host + 1)) if monarch.scheduler == "local" else MAX_LAUNCHES


class MonarchCluster:
    """Starts replicas, spares and the lighthouse. None of their processes outlives the ``async with`` block.

    Args:
        folder: the run's folder.
        preload: whether the fork server of a local run imports the trainers' libraries. It runs in any case, because
            only a parent gets exit codes.
        log: receives every event, in order.
    """

    def __init__(
        self,
        config: MonarchTrainer.Config,
        folder: Path,
        launcher: MeshLauncher,
        log: Callable[[Event], None],
        *,
        preload: bool,
    ) -> None:
        self._config, self._folder, self._launcher, self._log = config, folder, launcher, log
        self._pickled = cloudpickle.dumps(config)
        self._modules, local = PRELOADED if preload else (), config.monarch.scheduler == "local"
        self._fork_server: ForkServer | None = None
        self._starting = asyncio.Semaphore(concurrent_launches(config.monarch))
        self._stopping: set[asyncio.Future[None]] = set()
        self._hosted = None if local else HostedLighthouse(launcher.address)
        self._facts = installed.facts(config)
        replicas = (folder / f"replica_{replica}" for replica in range(config.monarch.shards))
        checkpoints = [replica / self._facts.checkpoint_folder for replica in replicas]
        self._grace = GraceTime(checkpoints, config.monarch.recovery.stall_timeout_seconds)
        self._cleanup = contextlib.AsyncExitStack()

    async def __aenter__(self) -> MonarchCluster:
        self._cleanup.enter_context(sigterm.owning(upstream.socket_folder()))
        monarch_section = self._config.monarch
        if monarch_section.scheduler == "local":
            self._fork_server = take_server(self._modules, self._folder / "forkserver.log")
        self._server = HostServer(upstream.socket_folder(), Store(shared=True))
        self._exits = ProcessExits(self._fork_server, self._server.watchdog.killed)
        monarch.actor.unhandled_fault_hook = self._exits.on_fault
        self._starter = ProcessStarter(
            self._fork_server,
            required=bool(monarch_section.fork_server),
            single_rank=monarch_section.shards * monarch_section.ranks_per_replica + monarch_section.spares == 1,
        )
        self._port, self._reports = monarch.actor.Channel[Any].open()
        self._lighthouse_port, self._reserved = reserved_port()
        return self

    async def __aexit__(self, *_: object) -> None:
        async with self._cleanup:
            if self._fork_server is not None:
                self._fork_server.stop()  # also kills the processes that Monarch would wait for
            self._server.close()
            await asyncio.gather(*self._stopping)
            self._reserved.close()

    async def forward_reports(self, receive: Callable[[Event | Report], None]) -> None:
        """Call ``receive`` with every message of the trainers; never returns."""
        while True:
            message = await self._reports.recv()
            if isinstance(message, Step):
                self._grace.note_step(message.step)
            receive(message)

    # Calls from the controller ---------------------------------------------------------------------------------------

    async def allocate(self, name: str) -> MeshAllocation:
        hosts = await self._launcher.allocate(name)
        if self._hosted is not None:
            self._hosted.offer(hosts)
            if self._facts.checkpoints:
                self._grace.keep(hosts)
        return hosts

    async def launch(self, launch: Launch, hosts: Allocation) -> ReplicaProcesses:
        return await self._start(hosts, launch, spare=None)

    async def launch_spare(self, number: int, hosts: Allocation) -> ReplicaProcesses:
        if isinstance(started := await first_result(self._start(hosts, None, spare=number), hosts.lost()), str):
            raise HostsLost(started)
        return started

    async def _start(self, allocation: Allocation, launch: Launch | None, spare: int | None) -> ReplicaProcesses:
        hosts = cast("MeshAllocation", allocation)  # it came from allocate()
        setup = Setup(
            config=self._pickled,
            lighthouse="" if self._hosted else _url(self._launcher.address, self._lighthouse_port),
            controller_timeout_seconds=self._config.monarch.controller_timeout_seconds,
            stall_timeout_seconds=self._config.monarch.recovery.stall_timeout_seconds,
            spare=spare,
            dump_folder=self._folder,
            log_bytes=self._config.monarch.log_megabytes * 10**6,
            probes=tuple(hosts.probes),
        )
        per_host = self._config.monarch.procs_per_host
        processes = ReplicaProcesses(
            hosts, per_host, self._exits, self._stop_later, self._hosted, on_order=self._grace.note_order
        )
        async with self._starting:
            await processes.start(await self._starter.command(hosts), setup, launch, self._port)
        return processes

    def _stop_later(self, mesh: Any) -> None:
        stopping = asyncio.ensure_future(stop_mesh(mesh))
        self._stopping.add(stopping)
        stopping.add_done_callback(self._stopping.discard)

    def free_copies(self, replica: int) -> None:
        self._server.store.free(replica)

    async def start_lighthouse(self, attempt: int, replicas_needed: int) -> LighthouseServer:
        launch = functools.partial(self._launch_lighthouse, attempt, replicas_needed)
        if self._hosted is None:
            return await launch(None)
        await self._hosted.start(attempt, launch)
        return self._hosted

    async def _launch_lighthouse(self, attempt: int, needed: int, hosts: MeshAllocation | None) -> LighthouseProcess:
        options = self._config.monarch.lighthouse
        options = dataclasses.replace(options, max_join_wait_ms=self._config.monarch.join_timeout_ms)
        lighthouse = LighthouseProcess(await self._starter.command(hosts), self._exits, hosts)
        address, port = (self._launcher.address, self._lighthouse_port) if hosts is None else (upstream.LOOPBACK, 0)
        await lighthouse.start(address, port, needed, options)
        url = _url(address, lighthouse.port)
        self._log(LighthouseStarted(address=url, attempt=attempt, pid=lighthouse.pid, host=lighthouse.host))
        return lighthouse


def _url(address: str, port: int) -> str:
    return f"http://{host_port(address, port)}"


class ProcessStarter:
    """Chooses the command with which Monarch starts a process.

    Args:
        required: whether to fail if the fork server cannot preload the libraries, rather than start it without them.
        single_rank: whether the run has only one rank, which may use all cores.
    """

    def __init__(
        self,
        fork_server: ForkServer | None,
        *,
        required: bool,
        single_rank: bool,
    ) -> None:
        self._fork_server, self._required, self._single_rank = fork_server, required, single_rank

    async def command(self, hosts: MeshAllocation | None = None) -> Any:
        """Return the bootstrap command for ``hosts``, or for the controller's host, once the fork server is ready."""
        if hosts is not None and hosts.start is not None:
            command = monarch.actor.default_bootstrap_cmd().with_env(hosts.environment)
            command.program, *command.args = hosts.start
            return command
        # One thread per rank by default, as under torchrun, or the ranks would compete for the cores.
        environment = {} if self._single_rank or "OMP_NUM_THREADS" in os.environ else {"OMP_NUM_THREADS": "1"}
        environment.update({} if hosts is None else hosts.environment)
        server = self._fork_server
        assert server is not None, "hosts without an agent belong to a local run"
        try:
            await server.ready()
        except ForkServerError as error:
            if self._required or server.has_served or not server.modules:
                raise
            logger.warning("%s. Each process imports its own libraries, which is slower.", error)
            server.start_without_modules()
            await server.ready()
        return server.bootstrap(environment)
