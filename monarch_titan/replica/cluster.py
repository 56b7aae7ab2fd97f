"""The controller's cluster: starts Monarch processes on the hosts that a launcher allocates."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import monarch.actor

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.contracts import HostAllocation, HostsLost, LaunchSettings, LighthouseServer
from monarch_titan.control.events import Event, FallbackUsed, LighthouseStarted, Step
from monarch_titan.control.trainer_reports import TrainerReport
from monarch_titan.host.forkserver import PRELOADED, bootstrap_command
from monarch_titan.host.forkserver_early import take_server
from monarch_titan.host.services import HostServices
from monarch_titan.launch.contracts import MeshAllocation, MeshLauncher, host_name, reserved_port
from monarch_titan.replica.grace_time import GraceTime
from monarch_titan.replica.lighthouse import LighthouseProcess
from monarch_titan.replica.lighthouse_hosts import HostedLighthouse
from monarch_titan.replica.process_exit import ProcessExits, stop_mesh
from monarch_titan.replica.replica_processes import ReplicaProcesses
from monarch_titan.replica.trainer import AgreementRequest, TrainerSetup
from monarch_titan.runtime import stop_signals
from monarch_titan.runtime.addresses import http_url
from monarch_titan.runtime.frozen_sources import FrozenSources
from monarch_titan.runtime.tasks import first_result, run_in_thread
from monarch_titan.titan import installed
from monarch_titan.titan.user_code.agreement import RankValues
from monarch_titan.titan.user_code.calls import drawn_paths
from monarch_titan.titan.user_code.packing import ProgramState, pack

if TYPE_CHECKING:
    from monarch_titan.options.sections import Monarch
    from monarch_titan.training.trainer import MonarchTrainer


MAX_LAUNCHES = 32
"""Maximum number of replicas that start at once. A hundred would slow each other down."""

MAX_LOCAL_STARTS = 2 * MAX_LAUNCHES
"""Maximum number of processes that start at once in a local run: MAX_LAUNCHES replicas with one rank each."""


def concurrent_launches(options: Monarch) -> int:
    """Return the number of replicas that may start at once."""
    if options.scheduler != "local":
        return MAX_LAUNCHES
    processes = options.procs_per_host + 1  # the ranks and the ReplicaActor
    return max(1, MAX_LOCAL_STARTS // processes)


class MonarchCluster:
    """Starts replicas, spares and the lighthouse. None of their processes outlives the ``async with`` block.

    Args:
        folder: the run's folder.
        preload: whether the fork server of a local run imports the trainers' libraries.
        log: receives every event, in order.
    """

    def __init__(
        self,
        config: MonarchTrainer.Config,
        program: ProgramState,
        sources: FrozenSources,
        folder: Path,
        launcher: MeshLauncher,
        log: Callable[[Event], None],
        *,
        preload: bool,
    ) -> None:
        self._config = config
        self._folder = folder
        self._launcher = launcher
        self._log = log
        self._program = program
        self._pickled = pack(config, self._program)
        self._values = RankValues(drawn_paths(config))
        self._sources = sources
        self._modules = PRELOADED if preload else ()
        self._local: HostServices | None = None
        """The services of a local run. On a cluster, each host's agent has its own."""
        self._starting = asyncio.Semaphore(concurrent_launches(config.monarch))
        self._stopping: set[asyncio.Future[None]] = set()
        self._hosted = None if config.monarch.scheduler == "local" else HostedLighthouse(launcher.address)
        self._options = installed.titan_options(config)
        checkpoints = RunFolder(folder, self._options.checkpoint_folder).all_checkpoints(config.monarch.data_shards)
        self._grace = GraceTime(checkpoints, config.monarch.recovery.stall_timeout_seconds)
        self._cleanup = contextlib.AsyncExitStack()

    async def __aenter__(self) -> MonarchCluster:
        self._cleanup.enter_context(stop_signals.owning(upstream.socket_folder()))
        if self._config.monarch.scheduler == "local":
            fork_server = take_server(self._modules, RunFolder(self._folder).fork_server_log)
            self._local = HostServices(fork_server, shared=True, warn=self._note_fallback)
        self._exits = ProcessExits(self._local)
        monarch.actor.unhandled_fault_hook = self._exits.on_fault
        self._port, self._reports = monarch.actor.Channel[Any].open()
        self._lighthouse_port, self._reserved = reserved_port()
        return self

    def update_config(self) -> None:
        """Give later launches the configuration as it is now."""
        self._pickled = pack(self._config, self._program)

    def _note_fallback(self, subject: str, reason: str) -> None:
        self._log(FallbackUsed(hosts=[host_name()], subject=subject, reason=reason))

    async def __aexit__(self, *_: object) -> None:
        async with self._cleanup:
            if self._local is not None:
                self._local.close()  # also kills the processes that Monarch would wait for
            await asyncio.gather(*self._stopping)
            self._reserved.close()

    async def forward_reports(self, receive: Callable[[Event | TrainerReport], None]) -> None:
        """Call ``receive`` with every message of the trainers; never returns."""
        while True:
            received = await self._reports.recv()
            for message in received if isinstance(received, list) else [received]:
                self._forward(message, receive)

    def _forward(self, message: Any, receive: Callable[[Event | TrainerReport], None]) -> None:
        match message:
            case AgreementRequest(report, port):
                port.return_undeliverable = False  # the rank may have died meanwhile
                self._values.ask(report, port.send)
            case Step():
                self._grace.note_step(message.step)
                receive(message)
            case _:
                receive(message)

    # Calls from the controller ---------------------------------------------------------------------------------------

    async def allocate(self, name: str) -> MeshAllocation:
        # A new host's fork server would import a fork of TorchTitan as it is now, before a rank can prevent that.
        if await run_in_thread(lambda: self._sources.is_edited("torchtitan")):
            self._launcher.stop_preloading()
        hosts = await self._launcher.allocate(name)
        if self._hosted is not None:
            self._hosted.offer(hosts)
            if self._options.checkpoints:
                self._grace.keep(hosts)
        return hosts

    async def launch(self, launch: LaunchSettings, hosts: HostAllocation) -> ReplicaProcesses:
        return await self._start(hosts, launch, spare=None)

    async def launch_spare(self, number: int, hosts: HostAllocation) -> ReplicaProcesses:
        processes_or_cause = await first_result(self._start(hosts, None, spare=number), hosts.lost())
        if isinstance(processes_or_cause, str):
            raise HostsLost(processes_or_cause)
        return processes_or_cause

    async def _start(
        self, allocation: HostAllocation, launch: LaunchSettings | None, spare: int | None
    ) -> ReplicaProcesses:
        hosts = cast("MeshAllocation", allocation)  # it came from allocate()
        setup = TrainerSetup(
            config=self._pickled,
            sources=self._sources,
            lighthouse="" if self._hosted else http_url(self._launcher.address, self._lighthouse_port),
            controller_timeout_seconds=self._config.monarch.controller_timeout_seconds,
            stall_timeout_seconds=self._config.monarch.recovery.stall_timeout_seconds,
            spare=spare,
            dump_folder=self._folder,
            log_bytes=self._config.monarch.log_megabytes * 10**6,
            probes=tuple(hosts.probes),
        )
        per_host = self._config.monarch.procs_per_host
        processes = ReplicaProcesses(
            hosts,
            per_host,
            self._exits,
            self._stop_later,
            self._hosted,
            on_order=self._grace.note_order,
            is_outdated=lambda: setup.config != self._pickled,
        )
        async with self._starting:
            await processes.start(await self._command(hosts), setup, launch, self._port)
        return processes

    async def _command(self, hosts: MeshAllocation | None) -> Any:
        """Return the command with which Monarch starts a process on ``hosts``, or beside the controller."""
        if self._local is None:
            assert hosts is not None and hosts.start is not None
            return bootstrap_command(hosts.start, hosts.environment)
        options = self._config.monarch
        most_ranks = options.data_shards * options.ranks_per_replica
        start, variables = await self._local.start_command(
            single_rank=most_ranks == 1 and options.spares == 0,
            # Fall back to a server without preloaded modules only if preloading has never worked.
            fallback=options.fork_server is None and not self._local.fork_server.was_ready,
        )
        return bootstrap_command(start, variables | ({} if hosts is None else hosts.environment))

    def _stop_later(self, mesh: Any) -> None:
        stopping = asyncio.ensure_future(stop_mesh(mesh))
        self._stopping.add(stopping)
        stopping.add_done_callback(self._stopping.discard)

    def free_copies(self, replica: int) -> None:
        if self._local is not None:
            self._local.server.store.free(replica)

    async def start_lighthouse(self, attempt: int, replicas_needed: int) -> LighthouseServer:
        launch = functools.partial(self._launch_lighthouse, attempt, replicas_needed)
        if self._hosted is None:
            return await launch(None)
        await self._hosted.start(attempt, launch)
        return self._hosted

    async def _launch_lighthouse(self, attempt: int, needed: int, hosts: MeshAllocation | None) -> LighthouseProcess:
        options = self._config.monarch.lighthouse
        options = dataclasses.replace(options, max_join_wait_ms=self._config.monarch.join_timeout_ms)
        lighthouse = LighthouseProcess(await self._command(hosts), self._exits, hosts)
        address, port = (self._launcher.address, self._lighthouse_port) if hosts is None else (upstream.LOOPBACK, 0)
        await lighthouse.start(address, port, needed, options)
        url = http_url(address, lighthouse.port)
        self._log(LighthouseStarted(address=url, attempt=attempt, pid=lighthouse.pid, host=lighthouse.host))
        return lighthouse
