"""What the controller launches: a replica's processes and the lighthouse's, as Monarch meshes that it owns.

The process that runs TorchFT's quorum server.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import sys
import time
from collections.abc import Iterable
from typing import Any

from monarch.actor import Actor, Channel, HostMesh, MeshFailure, concurrent_endpoint, default_bootstrap_cmd
from setproctitle import setproctitle

from monarch_titan import upstream
from monarch_titan.actors.forkserver import ForkServer, ForkServerError
from monarch_titan.actors.process_exit import ExitCodes, awaited, place_of_processes, watched
from monarch_titan.actors.replica import ReplicaActor
from monarch_titan.actors.trainer import Setup
from monarch_titan.control.contracts import Failure, Launch, Order, RankDied
from monarch_titan.control.tasks import cancel
from monarch_titan.launch.contracts import MeshAllocation
from monarch_titan.options.sections import Lighthouse

logger = logging.getLogger(__name__)

# Stopping a mesh with a frozen process takes Monarch 4 to 5 s; more than this means that it has lost track of it.
STOP_SECONDS = 20.0

# Monarch reports how a process died within its supervision poll, see upstream.MONARCH_ENVIRONMENT, later where all are
# busy. Only what is never told is waited for that long.
REPORT_SECONDS = 5.0


class ProcessStarter:
    """Starts Monarch's processes and knows how they died: their fork server does, or else Monarch reports it.

    Set as Monarch's ``unhandled_fault_hook``, by which the owner of a mesh hears of its dead processes.

    Args:
        needs_it: whether to fail without the fork server rather than start each process from nothing.
        alone: whether a single rank trains, which has all cores to itself.
    """

    def __init__(self, fork_server: ForkServer | None, *, needs_it: bool, alone: bool) -> None:
        self._fork_server, self._needs_it, self._alone = fork_server, needs_it, alone
        self._loop = asyncio.get_running_loop()
        self._codes: list[tuple[float, int]] = []
        self._children = ExitCodes()
        self._stopping: set[asyncio.Future[None]] = set()
        self._changed = asyncio.Event()

    async def command(self, hosts: MeshAllocation | None = None) -> Any:
        """How to start a process on hosts, or beside the controller, once that is possible."""
        if hosts is not None and hosts.start is not None:
            command = default_bootstrap_cmd().with_env(hosts.environment)
            command.program, *arguments = hosts.start
            command.args = arguments or command.args
            return command
        # As torchrun does, unless the user says something else: ranks would fight for the cores.
        environment = {} if self._alone or "OMP_NUM_THREADS" in os.environ else {"OMP_NUM_THREADS": "1"}
        environment.update({} if hosts is None else hosts.environment)
        if self._fork_server is not None:
            try:
                await self._fork_server.ready()
                return self._fork_server.bootstrap(environment)
            except ForkServerError as error:
                if self._needs_it or self._fork_server.has_served:
                    raise
                logger.warning("%s. Starting processes without it, which is slower.", error)
                self._fork_server = None
        return default_bootstrap_cmd().with_env(environment)

    def stop_in_background(self, mesh: Any) -> None:
        """Have processes end, and do not wait for it."""
        stopping = asyncio.ensure_future(_stop(mesh))
        self._stopping.add(stopping)
        stopping.add_done_callback(self._stopping.discard)

    async def all_stopped(self) -> None:
        """Return when those processes are gone."""
        await asyncio.gather(*self._stopping)

    def __call__(self, failure: MeshFailure) -> None:
        """Called by Monarch, from any thread, for every dead process; without a hook it would stop the program."""
        with contextlib.suppress(RuntimeError):  # it tells of a run that is over, whose loop is closed
            self._loop.call_soon_threadsafe(self._take, failure.report())

    def _take(self, report: str) -> None:
        with contextlib.suppress(OSError):  # the log's disk may be full
            print(report, file=sys.stderr)
        if (code := upstream.read_process_report(report)[1]) is not None:
            self._codes.append((time.monotonic(), code))
            self._changed.set()

    async def exit_code(self, pid: int | None) -> int | None:
        """Of a process that somebody has just noticed to be gone; None if nobody says so in time."""
        if pid is None:
            return await self._reported()
        if self._fork_server is None:
            code = await self._children.of(pid)
            return await self._reported() if code is None else code
        return await self._fork_server.exit_code(pid)

    def watch(self, pids: Iterable[int]) -> None:
        """Note how these will end, which Monarch often does not tell. Where there is a fork server, it does that."""
        if self._fork_server is None:
            for pid in pids:
                self._children.watch(pid)

    def describe(self, exit_code: int | None) -> str:
        """How a process ended, in words."""
        if exit_code is not None:
            return upstream.describe_exit(exit_code)
        lost_server = self._fork_server is not None and not self._fork_server.pid
        return "the fork server died, and all processes with it" if lost_server else "its process is gone"

    async def _reported(self) -> int | None:
        """Several reports come for one process. Most only say that it does not answer, and the one that says why bears
        a name that leads nowhere: it is known by its time.
        """
        since = time.monotonic() - REPORT_SECONDS
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPORT_SECONDS):
                while True:
                    for at, code in reversed(self._codes):
                        if at >= since:
                            return code
                    self._changed.clear()
                    await self._changed.wait()
        return None


class ReplicaProcesses:
    """A launched replica or spare: its trainer processes and the process of its ReplicaActor."""

    def __init__(self, trainers: Any, lent: MeshAllocation, each: int, bootstrap: ProcessStarter) -> None:
        self._trainers, self._lent, self._each, self._bootstrap = trainers, lent, each, bootstrap
        self._proc: Any = None
        self._actor: Any = None
        self._stopped = asyncio.Event()

    @classmethod
    async def launch(
        cls,
        lent: MeshAllocation,
        setup: Setup,
        launch: Launch | None,
        each: int,
        port: Channel,
        bootstrap: ProcessStarter,
    ) -> ReplicaProcesses:
        """Start ``each`` processes on each of the hosts, a spare's without ``launch``; training starts with run()."""
        command, hosts = await bootstrap.command(lent), lent.hosts
        name = f"spare{setup.spare}" if launch is None else f"replica{launch.replica}"
        trainers = hosts.spawn_procs({"gpus": each}, name=f"trainers_{name}", bootstrap_command=command)
        processes = cls(trainers, lent, each, bootstrap)
        try:
            processes._proc = _first(hosts).spawn_procs(name=name, bootstrap_command=command)
            processes._actor = processes._proc.spawn("replica", ReplicaActor, trainers, setup, launch, port)
            await asyncio.gather(trainers.initialized, processes._proc.initialized)
        except BaseException:
            await processes.stop()
            raise
        return processes

    async def run(self) -> Failure | None:
        """Train; see control.replica.Replica."""
        telling = asyncio.create_task(self._tell_of_the_dead())
        try:
            failure = await _while_alive(self._actor, self._actor.run, self._lent)
        except ProcessEnded as ended:
            how = self._bootstrap.describe(await self._exit_code(ended.pid))
            return Failure(cause=f"its replica actor died: {how}")
        except Exception as error:
            return Failure(cause=f"its replica actor died: {_explained(error)}")
        finally:
            await cancel(telling)
        if failure is None or failure.cause is not None:
            return failure
        code = failure.exit_code
        if code is None:
            code = await self._exit_code(failure.pid)
        cause = self._bootstrap.describe(code)
        if code == -signal.SIGKILL and failure.out_of_memory:
            cause += " when its host had run out of memory"
        return dataclasses.replace(failure, cause=cause)

    async def _tell_of_the_dead(self) -> None:
        """Have the replica's actor know when a rank dies on another host than its own."""
        if self._lent.start is None:
            return

        async def tell(rank: int, pid: int) -> None:
            await self._lent.wait_for_exit(rank // self._each, pid)
            await self.tell(RankDied(rank))

        pids = await awaited(self._actor.remote_pids.call_one())
        await asyncio.gather(*(tell(rank, pid) for rank, pid in pids.items()))

    async def _exit_code(self, pid: int | None) -> int | None:
        if self._lent.start is None:
            return await self._bootstrap.exit_code(pid)
        code = None if pid is None else await self._lent.exit_code(pid)
        return await self._bootstrap.exit_code(None) if code is None else code

    async def assign(self, launch: Launch) -> None:
        await awaited(self._actor.assign.call_one(launch))

    async def tell(self, order: Order) -> None:
        """Pass an order on, unless the processes end that would have answered."""
        tasks = [
            asyncio.ensure_future(awaited(self._actor.tell.call_one(order))),
            asyncio.create_task(self._stopped.wait()),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel(*tasks)

    async def stop(self) -> None:
        """End all processes; returns when those of the trainers are gone, whose place others may take then.

        That of the actor follows: Monarch gives an actor whose trainers are dead a second to say goodbye to them.
        """
        self._stopped.set()
        lost, stopping = asyncio.create_task(self._lent.lost()), asyncio.create_task(_stop(self._trainers))
        await asyncio.wait([lost, stopping], return_when=asyncio.FIRST_COMPLETED)
        if self._proc is not None and not lost.done():  # else Monarch would ask hosts that do not answer any more
            self._bootstrap.stop_in_background(self._proc)
        await cancel(lost, stopping)


class LighthouseProcess:
    """The process of a LighthouseActor."""

    def __init__(self, proc: Any, actor: Any, bootstrap: ProcessStarter, pid: int) -> None:
        self._proc, self._actor, self._bootstrap, self.pid = proc, actor, bootstrap, pid

    @classmethod
    async def launch(
        cls, host: HostMesh, hostname: str, port: int, min_replicas: int, options: Lighthouse, bootstrap: ProcessStarter
    ) -> LighthouseProcess:
        """Start a quorum server that others reach under ``hostname`` on ``port``."""
        proc = host.spawn_procs(name="lighthouse", bootstrap_command=await bootstrap.command())
        actor = proc.spawn("lighthouse", LighthouseActor)
        try:
            await actor.start.call_one(hostname, port, min_replicas, options)
            _, pid = await actor.process.call_one()
            bootstrap.watch([pid])
        except BaseException:
            await _stop(proc)
            raise
        return cls(proc, actor, bootstrap, pid)

    async def run(self) -> str:
        """Wait until the process is gone; the cause."""
        try:
            await _while_alive(self._actor, self._actor.run)
        except ProcessEnded as ended:
            return self._bootstrap.describe(await self._bootstrap.exit_code(ended.pid))
        except Exception as error:
            return _explained(error)
        return "it returned"

    async def stop(self) -> None:
        await _stop(self._proc)


class ProcessEnded(Exception):
    """The process of an actor on this host has ended."""

    def __init__(self, pid: int) -> None:
        super().__init__(pid)
        self.pid = pid


async def _while_alive(actor: Any, endpoint: Any, lent: MeshAllocation | None = None) -> Any:
    """What an endpoint returns. Raises ProcessEnded as soon as the actor's process is gone, on this host or on the
    first of those that are lent."""
    place, pid = await actor.process.call_one()
    here = place == place_of_processes()
    with watched(pid) if here else contextlib.nullcontext(asyncio.Event()) as ended:
        call = asyncio.create_task(awaited(endpoint.call_one()))
        end = asyncio.create_task(ended.wait() if lent is None or here else lent.wait_for_exit(0, pid))
        try:
            await asyncio.wait([call, end], return_when=asyncio.FIRST_COMPLETED)
            if not call.done():
                raise ProcessEnded(pid)
            return call.result()
        finally:
            call.cancel()
            end.cancel()
            await asyncio.gather(call, end, return_exceptions=True)


def _first(mesh: Any) -> Any:
    """The first of a mesh, whatever dimensions it has."""
    return mesh.slice(**dict.fromkeys(mesh.extent.labels, 0))


async def _stop(mesh: Any) -> None:
    with contextlib.suppress(Exception):  # it may be dead in any way; what must be gone is checked by the run's end
        await asyncio.wait_for(awaited(mesh.stop()), STOP_SECONDS)


def _explained(error: Exception) -> str:
    """How a process ended, out of the exception that Monarch raises for a call to it."""
    _, code = upstream.read_process_report(str(error))
    if code is not None:
        return upstream.describe_exit(code)
    return (str(error).strip().splitlines() or [type(error).__name__])[-1].strip()


class LighthouseActor(Actor):
    """Holds a ``LighthouseServer`` for as long as its process lives."""

    @concurrent_endpoint
    async def start(self, hostname: str, port: int, min_replicas: int, options: Lighthouse) -> None:
        """Serve under this name on ``port``."""
        from torchft.coordination import LighthouseServer

        setproctitle("monarch-titan: lighthouse")
        self.server = LighthouseServer(
            bind=f"{hostname if hostname == upstream.LOOPBACK else '[::]'}:{port}",
            min_replicas=min_replicas,
            join_timeout_ms=options.join_timeout_ms,
            quorum_tick_ms=options.quorum_tick_ms,
            heartbeat_timeout_ms=options.heartbeat_timeout_ms,
        )

    @concurrent_endpoint
    async def process(self) -> tuple[str, int]:
        """Where it runs and its id."""
        return place_of_processes(), os.getpid()

    @concurrent_endpoint
    async def run(self) -> None:
        """Never returns: an outstanding call is how Monarch tells the caller that the process is gone."""
        await asyncio.Event().wait()
