"""The process that drives one replica's trainers and says why they failed.

Where the ranks of a replica find one another.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
from typing import Any

from monarch.actor import Actor, Channel, MeshFailure, ProcMesh, concurrent_endpoint, endpoint
from monarch.spmd import SPMDActor
from setproctitle import setproctitle

from monarch_titan import upstream
from monarch_titan.actors.hangs import hung_rank
from monarch_titan.actors.process_exit import MemoryKills, awaited, last_lines, place_of_processes, watched
from monarch_titan.actors.trainer import Cause, Setup, TrainerActor, log_path
from monarch_titan.control.contracts import DataPositions, Failure, Launch, LighthouseRestarts, Order, RankDied
from monarch_titan.control.data_positions import Positions
from monarch_titan.control.events import ReplicaStarted, SpareReady, SpareStarted
from monarch_titan.launch.contracts import ADDRESS, reserved_port

# How long to wait for the death of a process to explain an exception.
CAUSE_SECONDS = 0.7
# The same where another host has to tell of it, and a rank there is silent.
REMOTE_CAUSE_SECONDS = 15.0

HUNG = "it hung: it does not answer"


class ReplicaActor(Actor):
    """Spawns trainer actors on a mesh that the controller owns, so that the controller can stop them without us.

    Args:
        mesh: the trainer processes, those of a host in the dimension ``gpus``.
        setup: what the trainers are started with.
        launch: which replica they are; None for a spare.
        port: where trainers report.
    """

    def __init__(self, mesh: ProcMesh, setup: Setup, launch: Launch | None, port: Channel) -> None:
        self.mesh, self.setup, self.launch, self.port = mesh, setup, launch, port
        self.trainers: Any = None
        self.pids: dict[int, int] = {}
        self.hosts: list[str] = []
        self.here: list[int] = []
        """Ranks on this host."""
        self.up = asyncio.Event()
        """Set once it is known where all ranks run."""
        self.process_died = asyncio.Event()
        self.dead_ranks: list[int] = []
        """Ranks whose process is gone, as their hosts have noticed, in order."""
        self.reports: list[str] = []
        """What Monarch said of dead processes."""
        self.memory_kills = MemoryKills()

    def __supervise__(self, failure: MeshFailure) -> bool:
        """Called by Monarch when a trainer's process is gone. True: handled, do not propagate."""
        self._note(failure.report())
        return True

    def _note(self, report: str) -> None:
        self.reports.append(report)
        self.process_died.set()

    @concurrent_endpoint
    async def process(self) -> tuple[str, int]:
        """Where it runs and its id."""
        return place_of_processes(), os.getpid()

    @concurrent_endpoint
    async def run(self) -> Failure | None:
        """Train on all ranks; None once all were released, or what went wrong first."""
        await meet(self.mesh)
        ranks = self.mesh.flatten("gpus")
        self.trainers = ranks.spawn("trainer", TrainerActor, self.setup, self.launch, self.port)
        processes = {point.rank: process for point, process in (await self.trainers.process.call()).items()}
        pids = {rank: pid for rank, (_, pid) in processes.items()}
        self.pids = pids
        self.hosts = [processes[rank][0].partition(" ")[0] for rank in sorted(processes)]
        self._tell_started()
        with contextlib.ExitStack() as watches:
            self.here = [rank for rank, (place, _) in processes.items() if place == place_of_processes()]
            self.up.set()
            waits = [
                asyncio.create_task(self._wait_for_end(rank, watches.enter_context(watched(pids[rank]))))
                for rank in self.here
            ]
            waits.append(asyncio.create_task(self.memory_kills.forget_old()))
            if self.launch is None:
                waits.append(asyncio.create_task(self._tell_ready()))
            try:
                return await self._train_all(list(processes))
            finally:
                for wait in waits:
                    wait.cancel()

    def _tell_started(self) -> None:
        who = f"spare {self.setup.spare}" if self.launch is None else f"replica {self.launch.replica}"
        setproctitle(f"monarch-titan: {who}")
        spare, launch, pids = self.setup.spare, self.launch, {"pids": self.pids, "actor_pid": os.getpid()}
        if launch is not None:
            replica, attempt = launch.replica, launch.attempt
            self.port.send(ReplicaStarted(replica=replica, attempt=attempt, spare=spare, hosts=self.hosts, **pids))
        elif spare is not None:
            self.port.send(SpareStarted(spare=spare, **pids))

    async def _tell_ready(self) -> None:
        with contextlib.suppress(Exception):  # it is failing, and so does its training
            await self.trainers.ready.call()
            if self.launch is None and self.setup.spare is not None:
                self.port.send(SpareReady(spare=self.setup.spare))

    @concurrent_endpoint
    async def assign(self, launch: Launch) -> None:
        """Have a spare be this replica; returns when all trainers that are up know it."""
        self.launch = launch
        if self.trainers is not None:
            await self.trainers.assign.call(launch)
        if self.pids:
            self._tell_started()

    async def _train_all(self, ranks: list[int]) -> Failure | None:
        died = asyncio.create_task(self.process_died.wait())
        hung = asyncio.create_task(hung_rank(self.trainers, ranks, self.setup.stall_timeout_seconds))
        trains = {asyncio.create_task(self._train(rank)): rank for rank in ranks}
        pending: set[asyncio.Task[Any]] = {died, hung, *trains}
        try:
            while not pending <= {died, hung}:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    if task is hung:
                        return self._end_hung(*hung.result())
                    if task is died or task.result() is not None:
                        self._leave_quorum()
                        return await self._failure(trains.get(task), None if task is died else task.result())
            return None
        finally:
            died.cancel()
            hung.cancel()

    def _end_hung(self, rank: int | None, cause: str) -> Failure:
        """Kill the ranks of this host now: a frozen process does not end when it is told to."""
        for pid in (self.pids[known] for known in self.here):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return self._made(rank, cause)

    def _leave_quorum(self) -> None:
        """Have the lighthouse see at once that this replica is gone."""
        self.leaving = asyncio.ensure_future(awaited(self.trainers.leave_quorum.call()))
        self.leaving.add_done_callback(lambda left: left.cancelled() or left.exception())

    async def _train(self, rank: int) -> Cause | None:
        try:
            return await self.trainers.slice(gpus=rank).train.call_one()
        except Exception as error:  # Monarch's word for a process that died under the call
            self._note(str(error))
            return Cause(text="its process died")

    @concurrent_endpoint
    async def remote_pids(self) -> dict[int, int]:
        """Rank -> process id of those on other hosts than this one, once all are up."""
        await self.up.wait()
        return {rank: pid for rank, pid in self.pids.items() if rank not in self.here}

    async def _wait_for_end(self, rank: int, ended: asyncio.Event) -> None:
        await ended.wait()
        self._note_end(rank)

    def _note_end(self, rank: int) -> None:
        self.dead_ranks.append(rank)
        self.process_died.set()

    async def _failure(self, rank: int | None, cause: Cause | None) -> Failure:
        """The root of a failure: a process that died, or else the exception of the first rank that reported one."""
        # When a process dies, the other ranks may be the first to fail, with a broken connection.
        if not await self._process_dies(CAUSE_SECONDS):
            # Whoever waited too long may have waited for another rank of its own.
            waited, remote_pids = cause is not None and cause.timed_out, len(self.here) < len(self.pids)
            silent = await self._silent_ranks() if waited or remote_pids else []
            if not (silent and remote_pids and await self._process_dies(REMOTE_CAUSE_SECONDS)):
                if silent and waited:
                    return self._end_hung(silent[0], HUNG)
                return self._made(rank, None if cause is None else cause.text)
        found = [upstream.read_process_report(report) for report in self.reports]
        dead = [*self.dead_ranks, *(rank for rank, _ in found if rank is not None)]
        codes = [code for _, code in found if code is not None]
        if not dead and not codes and len(self.here) == len(self.pids):
            # Monarch takes for dead what does not answer, and all processes are still there.
            silent = await self._silent_ranks()
            return self._end_hung(silent[0] if silent else None, HUNG)
        return self._made(dead[0] if dead else None, None, codes[0] if codes else None)

    async def _process_dies(self, seconds: float) -> bool:
        """Whether one has, or does so within this time."""
        try:
            await asyncio.wait_for(self.process_died.wait(), seconds)
        except TimeoutError:
            return False
        return True

    async def _silent_ranks(self) -> list[int]:
        """Those that do not answer now."""
        signs = (awaited(self.trainers.slice(gpus=rank).sign.call_one()) for rank in self.pids)
        answers = await asyncio.gather(
            *(asyncio.wait_for(sign, CAUSE_SECONDS) for sign in signs), return_exceptions=True
        )
        return [rank for rank, answer in zip(self.pids, answers, strict=True) if isinstance(answer, Exception)]

    def _made(self, rank: int | None, cause: str | None, exit_code: int | None = None) -> Failure:
        log = log_path(self.setup.folder(self.launch), rank or 0)
        pid = None if rank is None else self.pids[rank]
        return Failure(
            cause=cause,
            exit_code=exit_code,
            rank=rank,
            pid=pid,
            log=f"{log.parent.name}/{log.name}",
            last_lines=last_lines(log),
            out_of_memory=self.memory_kills.any,
        )

    @concurrent_endpoint
    async def tell(self, order: Order) -> None:
        """Pass an order on, and remember what trainers have to know that are yet to come."""
        match order:
            case RankDied(rank):
                self._note_end(rank)
                return
            case LighthouseRestarts(attempt) if self.launch is not None:
                self.launch = dataclasses.replace(self.launch, lighthouse_attempt=attempt)
            case DataPositions(positions) if self.launch is not None:
                self.launch = dataclasses.replace(self.launch, positions={**self.launch.positions, **positions})
        if self.trainers is None:
            return
        if isinstance(order, DataPositions):
            await self._tell_positions(order.positions)
        else:
            await self.trainers.tell.call(order)

    async def _tell_positions(self, positions: Positions) -> None:
        """Each rank is told of its own part of the data only."""
        ranks = sorted({rank for of_shard in positions.values() for rank in of_shard})
        own = ({shard: {rank: of[rank]} for shard, of in positions.items() if rank in of} for rank in ranks)
        told = (
            self.trainers.slice(gpus=rank).tell.call_one(DataPositions(part))
            for rank, part in zip(ranks, own, strict=True)
        )
        await asyncio.gather(*map(awaited, told))


async def meet(trainers: ProcMesh) -> None:
    """Tell trainers of each other, as torchrun would. The first of them is on this host."""
    rendezvous = trainers.spawn("rendezvous", Rendezvous)
    port = await rendezvous.flatten("gpus").slice(gpus=0).reserve_port.call_one()
    await rendezvous.setup_env.call(os.environ[ADDRESS], port)


class Rendezvous(SPMDActor):
    """Sets the environment of a rank."""

    @endpoint
    def reserve_port(self) -> int:
        """For the store that rank 0 serves once its libraries are loaded, or, in a spare, once it is needed."""
        port, self._reserved = reserved_port()
        return port
