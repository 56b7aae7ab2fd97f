"""The actor that drives a replica's trainers and diagnoses their failures.

The controller holds ``ReplicaProcesses``. Its counterpart on the replica's first host, ``ReplicaActor``, drives the
trainers and picks the root cause of a failure, from which ``ReplicaProcesses.run`` builds the ``ReplicaFailure``.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import time
from dataclasses import dataclass
from typing import Any

from monarch.actor import Actor, MeshFailure, Port, ProcMesh, concurrent_endpoint, endpoint
from monarch.spmd import SPMDActor
from setproctitle import setproctitle

from monarch_titan import upstream
from monarch_titan.control.contracts import DataPositions, LaunchSettings, LighthouseRestarts, Order, RankDied
from monarch_titan.control.data_positions import Positions
from monarch_titan.control.events import ReplicaStarted, SpareReady, SpareStarted
from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.host.processes import MemoryKills, last_lines, pid_namespace, watched
from monarch_titan.host.stacks import STOPPED, compare, innermost
from monarch_titan.host.watchdog import send_heartbeats
from monarch_titan.launch.contracts import ADDRESS, reserved_port
from monarch_titan.replica.hangs import collect_flight_records, collect_stacks, hung_rank, silent_ranks
from monarch_titan.replica.process_exit import DeadProcess, awaited
from monarch_titan.replica.rank_runner import RankFailure
from monarch_titan.replica.relay import TcpRelay, guard, run_tls
from monarch_titan.replica.trainer import TrainerActor, TrainerSetup, log_path
from monarch_titan.runtime.timeouts import CAUSE_SECONDS, REMOTE_CAUSE_SECONDS

NO_ANSWER = "it hung: it does not answer"


@dataclass(frozen=True, kw_only=True, slots=True)
class RootCause:
    """The first thing that went wrong in a replica."""

    cause: str | DeadProcess
    """One line about an exception or a hang, or a dead process, whose exit code the controller can look up."""
    rank: int | None
    log: str
    last_lines: list[str]
    trained: bool
    """Whether the replica had finished its first steps, by which time all its groups are formed."""
    kind: FailureKind = FailureKind.UNCLEAR
    state_fault: StateFault | None = None
    damaged_file: str = ""


class ReplicaActor(Actor):
    """Drives the trainers of a replica. The controller owns their mesh, so it can stop them if this actor dies.

    Args:
        mesh: the trainer processes; its dimension ``gpus`` spans one host.
        setup: settings of the trainers.
        launch: the replica and attempt to run; None for a spare.
        port: channel for reports to the controller.
    """

    def __init__(self, mesh: ProcMesh, setup: TrainerSetup, launch: LaunchSettings | None, port: Port[Any]) -> None:
        self.mesh = mesh
        self.setup = setup
        self.launch = launch
        self.port = port
        self.trainers: Any = None
        self.pids: dict[int, int] = {}
        self.hosts: list[str] = []
        self.local_ranks: list[int] = []
        self.started = asyncio.Event()
        """Set once the hosts and process ids of all ranks are known."""
        self.process_died = asyncio.Event()
        self.dead_ranks: list[int] = []
        """Ranks whose process has exited, in the order of detection."""
        self.reports: list[str] = []
        """Monarch's reports of dead processes."""
        self.memory_kills = MemoryKills()
        is_cluster = not setup.lighthouse  # only a local run knows its lighthouse in advance
        client_tls = run_tls(server=False) if is_cluster else None
        self.lighthouse = TcpRelay(dials=client_tls)
        """On a cluster, forwards the trainers' connections to the current lighthouse."""
        self.lighthouse_attempt = 0
        self.trained = asyncio.Event()

    def __supervise__(self, failure: MeshFailure) -> bool:
        """Record Monarch's report of a dead trainer. Returning True keeps the failure from propagating."""
        self._record_report(failure.report())
        return True

    def _record_report(self, report: str) -> None:
        self.reports.append(report)
        self.process_died.set()

    @concurrent_endpoint
    async def process(self) -> tuple[str, int]:
        """Return the PID namespace and the id of this process."""
        return pid_namespace(), os.getpid()

    @concurrent_endpoint
    async def run(self) -> RootCause | None:
        """Train on all ranks. Return None once all are released, or the root cause of a failure."""
        self.heartbeats = asyncio.create_task(send_heartbeats())
        if not self.setup.lighthouse:
            port = await self.lighthouse.listen(upstream.LOOPBACK)
            self.setup = dataclasses.replace(self.setup, lighthouse=f"http://{upstream.LOOPBACK}:{port}")
            if os.environ[ADDRESS] != upstream.LOOPBACK:
                # TorchFT's manager listens on loopback. Peers reach it through a TLS relay with the same port number.
                port, self.reserved = reserved_port()
                self.manager_relay, _ = await guard(port, at=port)
                self.setup = dataclasses.replace(self.setup, manager_port=port)
        await set_up_rendezvous(self.mesh)
        ranks = self.mesh.flatten("gpus")
        self.trainers = ranks.spawn("trainer", TrainerActor, self.setup, self.launch, self.port)
        processes = {point.rank: process for point, process in (await self.trainers.process.call()).items()}
        pids = {rank: pid for rank, (_, pid) in processes.items()}
        self.pids = pids
        namespaces = [namespace for _, (namespace, _) in sorted(processes.items())]
        self.hosts = [each.partition(" ")[0] for each in namespaces]  # a namespace begins with the host's name
        self._report_started()
        with contextlib.ExitStack() as watches:
            self.local_ranks = [rank for rank, (namespace, _) in processes.items() if namespace == pid_namespace()]
            self.started.set()
            waits = [
                asyncio.create_task(self._watch_rank(rank, watches.enter_context(watched(pids[rank]))))
                for rank in self.local_ranks
            ]
            waits.append(asyncio.create_task(self.memory_kills.forget_old()))
            if self.launch is None:
                waits.append(asyncio.create_task(self._report_ready()))
            try:
                return await self._train_all(list(processes))
            finally:
                for wait in waits:
                    wait.cancel()

    def _report_started(self) -> None:
        title = f"spare {self.setup.spare}" if self.launch is None else f"replica {self.launch.replica}"
        setproctitle(f"monarch-titan: {title}")
        spare = self.setup.spare
        launch = self.launch
        pids = {"pids": self.pids, "actor_pid": os.getpid()}
        if launch is not None:
            replica = launch.replica
            attempt = launch.attempt
            self.port.send(ReplicaStarted(replica=replica, attempt=attempt, spare=spare, hosts=self.hosts, **pids))
        elif spare is not None:
            self.port.send(SpareStarted(spare=spare, **pids))

    async def _report_ready(self) -> None:
        with contextlib.suppress(Exception):  # run() reports the failure
            await self.trainers.ready.call()
            if self.launch is None and self.setup.spare is not None:
                self.port.send(SpareReady(spare=self.setup.spare))

    async def _watch_rank(self, rank: int, ended: asyncio.Event) -> None:
        await ended.wait()
        self._record_exit(rank)

    def _record_exit(self, rank: int) -> None:
        self.dead_ranks.append(rank)
        self.process_died.set()

    async def _train_all(self, ranks: list[int]) -> RootCause | None:
        died = asyncio.create_task(self.process_died.wait())
        hung = asyncio.create_task(hung_rank(self.trainers, ranks, self.setup.stall_timeout_seconds, self.trained.set))
        trains = {asyncio.create_task(self._train(rank)): rank for rank in ranks}
        pending: set[asyncio.Task[Any]] = {died, hung, *trains}
        try:
            while any(task in trains for task in pending):
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    if task is hung:
                        return await self._kill_hung(*hung.result())
                    if task is died or task.result() is not None:
                        self._leave_quorum()
                        return await self._diagnose(trains.get(task), None if task is died else task.result())
            return None
        finally:
            died.cancel()
            hung.cancel()

    async def _train(self, rank: int) -> RankFailure | None:
        try:
            return await self.trainers.slice(gpus=rank).train.call_one()
        except Exception as error:  # Monarch raises if the process dies during the call
            self._record_report(str(error))
            return RankFailure(text="its process died")

    def _leave_quorum(self) -> None:
        """Stop the heartbeats to the lighthouse at once, so that it drops this replica."""
        self.leaving = asyncio.ensure_future(awaited(self.trainers.leave_quorum.call()))
        # Retrieve any error, so that asyncio does not log it. The call fails if a rank is dead.
        self.leaving.add_done_callback(lambda left: left.cancelled() or left.exception())

    async def _diagnose(self, rank: int | None, error: RankFailure | None) -> RootCause:
        """Find the root cause: a dead process, else a frozen rank, else ``error``, the first exception of a rank."""
        ranks = list(self.pids)
        has_remote = len(self.local_ranks) < len(self.pids)
        # When a process dies, the other ranks may be the first to fail, with a broken connection.
        if error is not None and not await self._process_dies(CAUSE_SECONDS):
            # A rank that timed out may have waited for a frozen rank of the same replica.
            silent = await silent_ranks(self.trainers, ranks, CAUSE_SECONDS) if error.timed_out or has_remote else []
            # A silent rank on another host may be dead, which takes longer to find out.
            remote_rank_died = bool(silent) and has_remote and await self._process_dies(REMOTE_CAUSE_SECONDS)
            if not remote_rank_died:
                if silent and error.timed_out:
                    return await self._kill_hung(silent[0], NO_ANSWER)
                root = self._root_cause(rank, error.text)
                return dataclasses.replace(
                    root, kind=error.kind, state_fault=error.state_fault, damaged_file=error.damaged_file
                )
        reports = [upstream.read_process_report(report) for report in self.reports]
        dead_ranks = self.dead_ranks + [dead_rank for dead_rank, _ in reports if dead_rank is not None]
        dead = dead_ranks[0] if dead_ranks else None
        code = next((code for _, code in reports if code is not None), None)
        if dead is None and code is None and not has_remote:
            # All processes are alive, so Monarch has reported one that does not answer.
            silent = await silent_ranks(self.trainers, ranks, CAUSE_SECONDS)
            return await self._kill_hung(silent[0] if silent else None, NO_ANSWER)
        pid = None if dead is None else self.pids[dead]
        return self._root_cause(dead, DeadProcess(pid=pid, exit_code=code, out_of_memory=self.memory_kills.any))

    async def _process_dies(self, seconds: float) -> bool:
        """Return whether a process has died, waiting up to ``seconds`` for it."""
        try:
            await asyncio.wait_for(self.process_died.wait(), seconds)
        except TimeoutError:
            return False
        return True

    async def _kill_hung(self, rank: int | None, cause: str) -> RootCause:
        """Collect evidence, then kill the ranks on this host, because a frozen process ignores a request to stop."""
        stacks = await collect_stacks(self.pids, self.setup.probes)
        awake = [each for each, stack in stacks.items() if each != rank and stack != STOPPED]
        folder = self.setup.folder(self.launch) / "flight_recorder" / time.strftime("%Y%m%d-%H%M%S", time.gmtime())
        await collect_flight_records(self.trainers, awake, folder)
        for pid in (self.pids[local] for local in self.local_ranks):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        deviating_rank, stack_summary = compare(stacks)
        rank = deviating_rank if rank is None else rank
        root = self._root_cause(rank, f"{cause}; {stack_summary}")
        # Show the hung rank's stack instead of the log's last lines, which are now the stacks of idle threads.
        return dataclasses.replace(
            root, kind=FailureKind.HANG, last_lines=innermost(stacks[rank or 0]) or root.last_lines
        )

    def _root_cause(self, rank: int | None, cause: str | DeadProcess) -> RootCause:
        log = log_path(self.setup.folder(self.launch), rank or 0)
        return RootCause(
            cause=cause,
            rank=rank,
            log=f"{log.parent.name}/{log.name}",
            last_lines=last_lines(log),
            trained=self.trained.is_set(),
        )

    @concurrent_endpoint
    async def assign(self, launch: LaunchSettings) -> None:
        """Turn a spare into this replica. Returns when all started trainers have the assignment."""
        self.launch = launch
        if self.trainers is not None:
            await self.trainers.assign.call(launch)
        if self.pids:
            self._report_started()

    @concurrent_endpoint
    async def remote_pids(self) -> dict[int, int]:
        """Return rank -> process id for the ranks on other hosts, once all ranks have started."""
        await self.started.wait()
        return {rank: pid for rank, pid in self.pids.items() if rank not in self.local_ranks}

    @concurrent_endpoint
    async def route(self, attempt: int, address: tuple[str, int]) -> None:
        """Relay to this lighthouse once all ranks know its attempt, which is part of their quorum ids."""
        if attempt:
            await self._tell(LighthouseRestarts(attempt))
        if attempt == self.lighthouse_attempt:  # no newer lighthouse has been announced
            self.lighthouse.route(address)

    @concurrent_endpoint
    async def tell(self, order: Order) -> None:
        """Forward an order to the trainers, and update the launch for trainers that have not started yet."""
        await self._tell(order)

    async def _tell(self, order: Order) -> None:
        if isinstance(order, LighthouseRestarts):
            if order.attempt > self.lighthouse_attempt:
                self.lighthouse_attempt = order.attempt
                self.lighthouse.route(None)  # the previous lighthouse may still run on a host that was given up
            order = LighthouseRestarts(self.lighthouse_attempt)
        match order:
            case RankDied(rank):
                self._record_exit(rank)
                return
            case LighthouseRestarts(attempt) if self.launch is not None:
                self.launch = dataclasses.replace(self.launch, lighthouse_attempt=attempt)
            case DataPositions(positions) if self.launch is not None:
                self.launch = dataclasses.replace(self.launch, positions={**self.launch.positions, **positions})
        if self.trainers is None:
            return
        if isinstance(order, DataPositions):
            await self._send_positions(order.positions)
        else:
            await self.trainers.tell.call(order)

    async def _send_positions(self, positions: Positions) -> None:
        """Send each rank only its own data positions."""
        ranks = sorted({rank for by_rank in positions.values() for rank in by_rank})
        calls = []
        for rank in ranks:
            own = {shard: {rank: by_rank[rank]} for shard, by_rank in positions.items() if rank in by_rank}
            calls.append(self.trainers.slice(gpus=rank).tell.call_one(DataPositions(own)))
        await asyncio.gather(*map(awaited, calls))


async def set_up_rendezvous(trainers: ProcMesh) -> None:
    """Set torchrun's environment variables in all trainers. Rank 0 runs on this host."""
    rendezvous = trainers.spawn("rendezvous", RendezvousActor)
    port = await rendezvous.flatten("gpus").slice(gpus=0).reserve_port.call_one()
    await rendezvous.setup_env.call(os.environ[ADDRESS], port)


class RendezvousActor(SPMDActor):
    """Sets the environment of a rank."""

    @endpoint
    def reserve_port(self) -> int:
        """Reserve a port for rank 0's store, which starts after the imports or, in a spare, when it is needed."""
        port, self._reserved = reserved_port()
        return port
