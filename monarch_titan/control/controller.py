"""Runs every replica to its end, relaunches the ones that fail, and compares them before it calls the run a success."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import TypeVar

from monarch_titan.control.absent_shards import AbsentShards
from monarch_titan.control.agreement import Agreement
from monarch_titan.control.contracts import (
    Allocation,
    Cluster,
    DataPositions,
    Failure,
    HostsLost,
    LaunchError,
    LighthouseRestarts,
    Order,
    PeerGone,
    Pool,
)
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.end_of_run import EndBarrier
from monarch_titan.control.events import (
    Event,
    OuterStep,
    OuterStepCommitted,
    ReplicaBehind,
    ReplicaFailed,
    ReplicaFinished,
    ReplicaLeft,
    ReplicaLost,
    ReplicaStarted,
    ReplicaState,
    Report,
    RunEnding,
    SpareReady,
    Step,
    TrainerFinished,
)
from monarch_titan.control.lighthouse import Lighthouse
from monarch_titan.control.recovery import Action, RecoveryPolicy
from monarch_titan.control.replica_launcher import ReplicaLauncher
from monarch_titan.control.replica_record import Attempt, ReplicaRecord
from monarch_titan.control.requests import Refused
from monarch_titan.control.scaling import Scaling
from monarch_titan.control.spares import Running, Spares
from monarch_titan.control.stragglers import Stragglers
from monarch_titan.control.tasks import ConditionSignal, broadcast, cancel, finish_uncancelled
from monarch_titan.errors import RunFailed, one_line

T = TypeVar("T")


class Controller:
    """Supervises replicas and the lighthouse.

    Args:
        cluster: starts their processes.
        replicas_needed: how many must live of so many.
        max_replicas: how many there can be; ``num_replicas`` by default.
        log: takes every event, in order.
        outer_steps: whether replicas take any. Without them a step that was never reached before sets failures back.
        load_step: of the checkpoint that the run goes on from, if any.
        find_checkpoint: looks for the newest one again, from which a replica without peers goes on when it is
            relaunched; None where there are none, or peers to heal from.
        without_state: replicas that have no part of the checkpoint from which the others go on.
        spares: how many wait for the place of a replica that fails.
        ledger: where the data of a run that is gone on with stands.
    """

    def __init__(
        self,
        cluster: Cluster,
        *,
        num_replicas: int,
        replicas_needed: Callable[[int], int],
        ranks_per_replica: int,
        policy: RecoveryPolicy,
        log: Callable[[Event], None],
        outer_steps: bool = True,
        load_step: int | None = None,
        find_checkpoint: Callable[[], Awaitable[int | None]] | None = None,
        without_state: Collection[int] = (),
        spares: int = 0,
        max_replicas: int | None = None,
        ledger: DataLedger | None = None,
    ) -> None:
        self._outer_steps = outer_steps
        self._replicas_needed = replicas_needed
        self._policy, self._log = policy, log
        self._records = [
            ReplicaRecord(
                replica_id,
                ranks_per_replica,
                outer_steps,
                wanted=replica_id < num_replicas,
                joined=replica_id < num_replicas,
                attempt=Attempt(has_state=replica_id < num_replicas and replica_id not in without_state),
            )
            for replica_id in range(max_replicas or num_replicas)
        ]
        self._changes = ConditionSignal()
        self._end = EndBarrier(self._records, self._changes)
        self._scaling = Scaling(self._records, replicas_needed, self._changes, log)
        hosts = Pool(cluster)
        self._num_spares = spares
        self._spares = Spares(cluster, hosts, policy, self._changes, log)
        self._ledger = ledger or DataLedger()
        self._absences = AbsentShards(self._records, self._ledger, self._changes)
        self._agreement = Agreement(self._records, self._changes, log, self._fail_with)
        self._stragglers = Stragglers(policy.straggler_factor)
        self._lighthouse = Lighthouse(
            cluster.start_lighthouse, lambda: self._needed, self._announce_to_all, policy, self._changes, log
        )
        self._launches = ReplicaLauncher(
            cluster, hosts, self._spares, self._lighthouse, self._records, self._ledger, self._changes
        )
        self._launches.load_step, self._launches.find_checkpoint = load_step, find_checkpoint
        self._released = False
        self._fatal: str | None = None

    async def run(self) -> None:
        """Return once every replica has finished and all agree. Raises RunFailed when that cannot be reached."""
        server = await _or_run_fails(self._lighthouse.start())
        ends = {asyncio.create_task(task) for task in (self._finish(), *map(self._supervise, self._records))}
        endless = {
            asyncio.create_task(task)
            for task in (
                self._fail(),
                _or_run_fails(self._lighthouse.keep(server)),
                self._absences.keep(),
                self._end.tell(),
                self._scaling.dismiss(),
                *map(self._end.attend, self._records),
                *map(self._keep_spare, range(self._num_spares)),
            )
        }
        try:
            while ends:
                done, _ = await asyncio.wait(ends | endless, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
                ends -= done
                endless -= done  # a spare that was given up
        finally:
            await cancel(*ends, *endless)

    def receive(self, message: Event | Report) -> None:
        """Take what a trainer reports. Reports of an attempt that is over are dropped."""
        if isinstance(message, Report):
            self._receive_report(message)
            return
        match message:
            case Step():
                record = self._records[message.replica]
                record.take_step(message.step)
                if not record.wanted or record.attempt.moves:
                    self._changes.notify()  # it may leave now
            case OuterStep(committed=True):
                record = self._records[message.replica]
                record.step = message.step  # of its peers, where it has healed
                # Not the outer step that follows healing, which takes no training: whoever fails in every window of its
                # own would never be given up.
                if message.contributed:
                    record.get_on(message.step)
            case ReplicaStarted(attempt=attempt) if attempt != self._records[message.replica].attempt.number:
                return
            case SpareReady():
                self._spares.note_ready(message.spare)
        self._log(message)
        for slow in self._stragglers.take(message) if isinstance(message, OuterStep) else ():
            self._log(slow)
        if isinstance(message, ReplicaState):
            self._agreement.take(message)

    def _receive_report(self, report: Report) -> None:
        record = self._records[report.replica]
        if isinstance(report, OuterStepCommitted):
            # Also of an attempt that has just failed.
            self._ledger.record(report.shard, report.rank, report.batches, report.data, reader=report.replica)
        if report.attempt != record.attempt.number:
            return
        behind = record.attempt.behind
        record.take(report)
        if record.attempt.behind and not behind:
            self._log(ReplicaBehind(replica=report.replica))
        if isinstance(report, OuterStepCommitted):
            for late in (each for each in self._records if each.queued):
                late.attempt.has_state = False
            self._agreement.take(report)
        if isinstance(report, TrainerFinished) and record.held and len(record.outer_steps) == 1:
            self._log(ReplicaFinished(replica=report.replica, step=report.step, outer_step=report.outer_step))
        self._changes.notify()

    def scale(self, replicas: int, reason: str) -> str:
        """Have so many replicas from now on; says in a line what follows. Raises Refused."""
        if self._released or self._fatal is not None or self._end.early:
            raise Refused("the run is at its end.")
        answer = self._scaling.to(replicas, reason)
        if replicas > 1:
            self._launches.find_checkpoint = None
        return answer

    def end(self, reason: str) -> bool:
        """Have the run end well before its time, at the next outer step; whether it trains and takes any."""
        if not (self._outer_steps and self._end.ask()):
            return False
        self._log(RunEnding(reason=reason))
        return True

    def _fail_with(self, reason: str) -> None:
        self._fatal = self._fatal or reason
        self._changes.notify()

    async def _fail(self) -> None:
        await self._changes.until(lambda: self._fatal is not None)
        raise RunFailed(self._fatal)

    # Replicas ------------------------------------------------------------------------------------------------------

    async def _supervise(self, record: ReplicaRecord) -> None:
        """Run one replica whenever it is wanted, until the end, relaunching it as the policy allows."""
        action = Action.START
        while True:
            if not record.wanted or action is Action.START:
                await self._launches.give_back(record)
            await self._changes.until(lambda: self._released or (record.wanted and not record.lost))
            if self._released:
                return
            if action is Action.GIVE_UP:
                action = Action.RESPAWN  # it is tried again, because the run was scaled
            if (delay := self._policy.delay(record.failures)) > 0:
                await self._changes.until(lambda: not record.wanted, within=delay)
            if record.wanted:
                action = await self._attempt(record, action)

    async def _attempt(self, record: ReplicaRecord, action: Action) -> Action:
        """One life of a replica, from its launch until nothing is left of it; what to do next, if it is not the end."""
        attempt, running = record.attempt.number, None
        try:
            try:
                running = await self._launches.processes(record, action)
                if running is not None:
                    record.replica = running.replica
                    self._changes.notify()
                    await broadcast(running.replica.tell(order) for order in self._launches.news(running.launch))
                failure = None if running is None else await self._end_of(record, running)
            except (LaunchError, HostsLost) as error:
                failure = Failure(cause=str(error), hopeless=isinstance(error, LaunchError))
            except Exception as error:
                failure = Failure(cause=one_line(error))
            if self._released:
                return Action.GIVE_UP
            if failure is None:
                assert running is None or running.end.cancelled(), "a replica stays until it is released or leaves"
                return self._left(record)
            return self._failed(record, failure)
        finally:
            record.replica = None
            if running is not None:
                ended = (cancel(running.end), running.replica.stop(), self._tell_peers(record, attempt))
                await finish_uncancelled(asyncio.gather(*ended))

    async def _keep_spare(self, number: int) -> None:
        """Have a spare once all replicas have been launched that have hosts."""
        up = lambda: all(record.replica is not None or record.queued for record in self._records if record.wanted)  # noqa: E731
        await self._changes.until(up)
        await self._spares.keep(number)

    async def _end_of(self, record: ReplicaRecord, running: Running) -> Failure | None:
        """Wait until a replica ends or has to: None when it was released or may leave, or what went wrong."""
        over = lambda: record.attempt.forced_failure is not None or record.attempt.dismissed  # noqa: E731
        stopped, lost = asyncio.create_task(self._changes.until(over)), asyncio.create_task(running.hosts.lost())
        moves = asyncio.create_task(self._move(record, running.hosts))
        try:
            await asyncio.wait([running.end, stopped, lost], return_when=asyncio.FIRST_COMPLETED)
            if running.end.done():
                return running.end.result()
            if lost.done():
                await self._launches.give_back(record)
                return Failure(cause=lost.result())
            return record.attempt.forced_failure
        finally:
            await cancel(running.end, stopped, lost, moves)

    async def _move(self, record: ReplicaRecord, hosts: Allocation) -> None:
        """Have a replica leave hosts whose time is nearly up, after an outer step. It heals elsewhere."""
        await hosts.runs_out()
        record.committed.clear()
        record.attempt.moves = True
        self._changes.notify()

    async def _tell_peers(self, record: ReplicaRecord, attempt: int) -> None:
        """Have nobody wait for an attempt that is over."""
        if self._released:
            return
        await self._tell_all(PeerGone(record.replica_id, attempt), but=record)
        if positions := self._ledger.left_by(record.replica_id):
            await self._tell_all(DataPositions(positions), but=record)

    async def _tell_all(self, order: Order, but: ReplicaRecord | None = None) -> None:
        """Tell all that run. One that is being launched learns it afterwards."""
        running = [record.replica for record in self._records if record is not but and record.replica is not None]
        await broadcast(replica.tell(order) for replica in running)

    def _left(self, record: ReplicaRecord) -> Action:
        """Account for a replica that is not wanted any more where it was."""
        attempt = record.attempt
        self._end_attempt(record)
        self._log(ReplicaLeft(replica=record.replica_id, attempt=attempt.number, moves=attempt.moves))
        return Action.START

    def _end_attempt(self, record: ReplicaRecord) -> None:
        record.end_attempt()
        self._agreement.forget(record.replica_id)
        self._changes.notify()

    def _failed(self, record: ReplicaRecord, failure: Failure) -> Action:
        """Account for a failure and decide what follows: the run may end with it."""
        attempt, cause = record.attempt.number, failure.cause or "its process died"
        record.failures += 1
        self._end_attempt(record)
        alone = self._launches.find_checkpoint is None and not any(each.attempt.has_state for each in self._records)
        hopeless = alone or failure.hopeless or not record.wanted
        action = Action.GIVE_UP
        if not hopeless:
            try:
                action = self._policy.next(record.failures, cause)
            except Exception as error:
                action = RecoveryPolicy.next(self._policy, record.failures)
                cause += f" ({type(self._policy).__name__}.next raised {one_line(error)})"
        self._log(
            ReplicaFailed(
                replica=record.replica_id,
                attempt=attempt,
                rank=failure.rank,
                step=record.step,
                cause=cause,
                log=failure.log,
                action=action.value,
                last_lines=failure.last_lines,
            )
        )
        where = f"replica {record.replica_id}" + ("" if failure.rank is None else f" rank {failure.rank}")
        if action is Action.GIVE_UP and record.wanted:
            record.lost = True
            self._log(ReplicaLost(replica=record.replica_id, failures=record.failures, cause=cause))
        joined = [peer for peer in self._records if peer.joined]
        left, needed = sum(not peer.lost for peer in joined), self._needed
        if alone:
            peers = "no other replica is" if len(joined) > 1 else "there is no other replica"
            self._fail_with(f"{where} failed and {peers} left to heal from: {cause}")
        elif left < needed:
            self._fail_with(
                f"{left} of {len(joined)} replicas left, monarch.min_replicas is {needed}; "
                f"the last failure: {where}: {cause}"
            )
        if not record.wanted:
            self._log(ReplicaLeft(replica=record.replica_id, attempt=attempt))
            return Action.START
        return action

    # Their agreement -----------------------------------------------------------------------------------------------

    async def _finish(self) -> None:
        """Let all replicas leave once they have finished and agree."""
        if (difference := await self._end.reached()) is not None:
            raise RunFailed(difference)
        self._released = self._launches.over = True
        self._changes.notify()
        await self._end.release()

    # The lighthouse ------------------------------------------------------------------------------------------------

    @property
    def _needed(self) -> int:
        """Replicas that must live and that a quorum needs."""
        return self._replicas_needed(sum(record.joined for record in self._records))

    async def _announce_to_all(self) -> None:
        await self._tell_all(LighthouseRestarts(self._lighthouse.attempt))


async def _or_run_fails(lighthouse: Awaitable[T]) -> T:
    """Await what starts lighthouses. Raises RunFailed when it cannot."""
    try:
        return await lighthouse
    except Exception as error:
        raise RunFailed(f"the lighthouse cannot be started: {one_line(error)}") from error
