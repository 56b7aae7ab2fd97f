"""The controller's handle on the processes of a replica or spare.

Monarch misses the processes that it is starting when the controller is suspended for more than 30 s. Their replica then
fails after 2 minutes.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
import signal
from collections.abc import Callable
from typing import Any

from monarch.actor import Port

from monarch_titan.control.contracts import LaunchSettings, Order, RankDied, ReplicaFailure
from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.host.forkserver import START_VARIABLE
from monarch_titan.host.processes import HUNG
from monarch_titan.launch.contracts import MeshAllocation
from monarch_titan.replica.lighthouse_hosts import HostedLighthouse
from monarch_titan.replica.process_exit import ActorDied, ProcessExits, awaited, stop_mesh
from monarch_titan.replica.replica import ReplicaActor, RootCause
from monarch_titan.replica.trainer import TrainerSetup
from monarch_titan.runtime.tasks import cancel, first_result
from monarch_titan.runtime.timeouts import REPORT_SECONDS, START_SECONDS

COMMUNICATION_ERROR = re.compile(r"Dist\w*Error|gloo|[nr]ccl|timed out|SIGABRT", re.IGNORECASE)
"""Exceptions that a bad link can explain. Torch raises many of them as RuntimeError, so only their text tells."""

NOT_STARTED = f"it hung: its processes did not start within {START_SECONDS:.0f} s"
NOT_ANSWERED = f"it hung: its processes did not start to answer within {START_SECONDS:.0f} s"


class ReplicaProcesses:
    """The controller's handle on a replica or spare; implements ``control.contracts.ReplicaHandle``.

    Args:
        stop_later: stops a mesh in the background.
        lighthouse: None in a local run, whose lighthouse has a fixed address.
        on_order: called with every order to the replica.
        is_outdated: returns whether the run's configuration has changed since the processes got it.
    """

    def __init__(
        self,
        hosts: MeshAllocation,
        procs_per_host: int,
        exits: ProcessExits,
        stop_later: Callable[[Any], None],
        lighthouse: HostedLighthouse | None,
        *,
        on_order: Callable[[Order], None],
        is_outdated: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_outdated = is_outdated
        self._lighthouse = lighthouse
        self._on_order = on_order
        self._is_spare = False
        self._hosts = hosts
        self._procs_per_host = procs_per_host
        self._exits = exits
        self._stop_later = stop_later
        self._trainers: Any = None
        self._proc: Any = None
        self._actor: Any = None
        self._stopped = asyncio.Event()
        self._start = secrets.token_hex(8)

    async def start(self, command: Any, setup: TrainerSetup, launch: LaunchSettings | None, port: Port[Any]) -> None:
        """Start the processes with a bootstrap command; ``launch`` is None for a spare. Training begins in ``run``."""
        command = command.with_env({START_VARIABLE: self._start})
        mesh = self._hosts.hosts
        per_host = {"gpus": self._procs_per_host}
        name = f"spare{setup.spare}" if launch is None else f"replica{launch.replica}"
        self._is_spare = launch is None
        self._trainers = mesh.spawn_procs(per_host, name=f"trainers_{name}", bootstrap_command=command)
        try:
            first_host = mesh.slice(**dict.fromkeys(mesh.extent.labels, 0))
            self._proc = first_host.spawn_procs(name=name, bootstrap_command=command)
            self._actor = self._proc.spawn("replica", ReplicaActor, self._trainers, setup, launch, port)
            await self._wait_for_processes()
        except BaseException:
            await self.stop()
            raise

    async def _wait_for_processes(self) -> None:
        """Wait within our own limit. Monarch 0.7 misses processes that start while the controller is suspended."""
        started = asyncio.gather(self._trainers.initialized, self._proc.initialized)
        try:
            death = await asyncio.wait_for(first_result(started, self._died()), START_SECONDS)
        except TimeoutError:
            raise TimeoutError(NOT_STARTED) from None
        except Exception as error:  # Monarch has noticed a death first, and its message is a page of JSON
            try:
                death = await asyncio.wait_for(self._died(), REPORT_SECONDS)
            except TimeoutError:
                death = error
        if isinstance(death, str | Exception):
            if reason := self._exits.obstacle():
                raise RuntimeError(f"no process can start, because {reason}")
            raise ChildProcessError(death) if isinstance(death, str) else death

    async def _died(self) -> str:
        return f"{await self._exits.first_exit(self._start, self._hosts)} while it started"

    async def run(self) -> ReplicaFailure | None:
        """Train. Return None once all ranks are released, or why the replica failed."""
        return await first_result(self._run(), self._lost_as_spare(), self._never_started())

    async def _run(self) -> ReplicaFailure | None:
        background = [asyncio.create_task(self._forward_remote_exits())]
        if self._lighthouse is not None:
            background.append(asyncio.create_task(self._lighthouse.serve(self._actor.route.call_one)))
        try:
            root: RootCause | None = await self._exits.call(
                self._actor.run.call_one, process=self._actor.process.call_one, hosts=self._hosts
            )
        except ActorDied as death:
            return ReplicaFailure(cause=f"its replica actor died: {death}")
        finally:
            await cancel(*background)
        return None if root is None else await self._failure(root)

    async def _forward_remote_exits(self) -> None:
        """Notify the ReplicaActor of ranks that die on other hosts, which it cannot watch."""

        async def forward(rank: int, pid: int) -> None:
            await self._hosts.wait_for_exit(rank // self._procs_per_host, pid)
            await self.tell(RankDied(rank))

        pids = await awaited(self._actor.remote_pids.call_one())
        await asyncio.gather(*(forward(rank, pid) for rank, pid in pids.items()))

    async def _failure(self, root: RootCause) -> ReplicaFailure:
        """Look up the exit code of a dead rank, and test the links if they can explain a failed start."""
        kind = root.kind
        if isinstance(root.cause, str):
            cause = root.cause
            may_be_link = kind is FailureKind.HANG or COMMUNICATION_ERROR.search(root.cause)
        else:
            code, cause = await self._exits.exit_of(root.cause, self._hosts)
            may_be_link = code in (HUNG, -signal.SIGABRT)  # NCCL's watchdog ends a process with SIGABRT
            if code == HUNG:
                kind = FailureKind.HANG
            elif code == -signal.SIGKILL and root.cause.out_of_memory:
                kind = FailureKind.NO_MEMORY
        if may_be_link and not root.trained:
            cause = await self._hosts.diagnose_links(cause)
        return ReplicaFailure(
            cause=cause,
            kind=kind,
            rank=root.rank,
            log=root.log,
            last_lines=root.last_lines,
            state_fault=root.state_fault,
            damaged_file=root.damaged_file,
        )

    async def _lost_as_spare(self) -> ReplicaFailure:
        """Return when a spare loses a host. The controller itself watches the hosts of a replica."""
        cause = await self._hosts.lost()
        if self._is_spare:
            return await ReplicaFailure.of_lost(self._hosts, cause)
        return await asyncio.Future()  # waits forever

    async def _never_started(self) -> ReplicaFailure:
        """Detect a process that dies or freezes before its id is known. Monarch notices that only when it polls."""
        with contextlib.suppress(Exception):  # _run() reports the failure
            known = awaited(self._actor.remote_pids.call_one())
            try:
                if isinstance(death := await asyncio.wait_for(first_result(known, self._died()), START_SECONDS), str):
                    return ReplicaFailure(cause=death)
            except TimeoutError:
                return ReplicaFailure(cause=NOT_ANSWERED)
        return await asyncio.Future()  # waits forever

    async def assign(self, launch: LaunchSettings) -> None:
        if self._is_outdated():
            raise RuntimeError("the spare was built for a checkpoint that has turned out to be damaged")
        await awaited(self._actor.assign.call_one(launch))
        self._is_spare = False

    async def tell(self, order: Order) -> None:
        """Send an order, and wait until it is answered or the replica is stopped."""
        self._on_order(order)
        with contextlib.suppress(Exception):  # run() reports the failure
            await first_result(awaited(self._actor.tell.call_one(order)), self._stopped.wait())

    async def stop(self) -> None:
        """Stop all processes. Returns when the trainers have exited, so that new ones can start.

        The ReplicaActor stops in the background, because Monarch lets it wait a second for its dead trainers.
        """
        self._stopped.set()
        lost = asyncio.create_task(self._hosts.lost())
        stopping = asyncio.create_task(stop_mesh(self._trainers))
        await asyncio.wait([lost, stopping], return_when=asyncio.FIRST_COMPLETED)
        if self._proc is not None and not lost.done():  # Monarch would wait in vain for a lost host
            self._stop_later(self._proc)
        await cancel(lost, stopping)
