"""Runs every replica to completion, restarts failed ones, and compares their final states.

This module is long because it connects all other parts of ``control``.
"""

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
    CopiesOff,
    CopyKept,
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
    StateAdopted,
    Step,
    TrainerFinished,
)
from monarch_titan.control.lighthouse import Lighthouse
from monarch_titan.control.recovery import Action, RecoveryPolicy
from monarch_titan.control.replica_launcher import ReplicaLauncher
from monarch_titan.control.replica_record import Attempt, ReplicaRecord
from monarch_titan.control.requests import Refused
from monarch_titan.control.scaling import Scaling
from monarch_titan.control.spares import Spares
from monarch_titan.control.stragglers import Stragglers
from monarch_titan.control.tasks import ConditionSignal, broadcast, cancel, finish_uncancelled
from monarch_titan.control.time_limit import move_or_save
from monarch_titan.errors import RunFailed, one_line

T = TypeVar("T")


class Controller:
    """Supervises replicas and the lighthouse.

    Args:
        cluster: starts their processes.
        replicas_needed: maps a number of replicas to the minimum that must be alive.
        max_replicas: upper limit for scaling; ``num_replicas`` by default.
        log: receives every event, in order.
        outer_steps: whether replicas take outer steps. If not, reaching a new inner step resets the failure count.
        load_step: step of the checkpoint that the run continues from, if any.
        find_checkpoint: finds the newest checkpoint when a replica without peers restarts. None if there are no
            checkpoints, or there are peers to heal from.
        without_state: replicas that have no part in the checkpoint at ``load_step``.
        spares: number of hot spares.
        hosted_lighthouse: whether the lighthouse runs on the replicas' hosts, and so cannot start before them.
        ledger: data positions of the run being continued.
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
        hosted_lighthouse: bool = False,
        max_replicas: int | None = None,
        ledger: DataLedger | None = None,
    ) -> None:
        self._hosted_lighthouse = hosted_lighthouse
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
        self._barrier = EndBarrier(self._records, self._changes)
        self._scaling = Scaling(self._records, replicas_needed, self._changes, log)
        hosts = Pool(cluster)
        self._num_spares = spares
        self._spares = Spares(cluster, hosts, policy, self._changes, log)
        self._ledger = ledger or DataLedger()
        self._absent_shards = AbsentShards(self._records, self._ledger, self._changes)
        self._agreement = Agreement(self._records, self._changes, log, self._fail_with)
        self._stragglers = Stragglers(policy.straggler_factor)
        self._lighthouse = Lighthouse(
            cluster.start_lighthouse, self._quorum_size, self._announce_lighthouse, policy, self._changes, log
        )
        self._launcher = ReplicaLauncher(
            cluster, hosts, self._spares, self._lighthouse, self._records, self._ledger, self._changes
        )
        self._launcher.load_step, self._launcher.find_checkpoint = load_step, find_checkpoint
        self._released = False
        self._fatal: str | None = None

    async def run(self) -> None:
        """Return once all replicas have finished and agree. Raises RunFailed if that becomes impossible."""
        server = None if self._hosted_lighthouse else await _or_run_fails(self._lighthouse.start())
        pending = {asyncio.create_task(task) for task in (self._finish(), *map(self._supervise, self._records))}
        background = {
            asyncio.create_task(task)
            for task in (
                self._fail(),
                _or_run_fails(self._lighthouse.keep(server)),
                self._absent_shards.keep(),
                self._barrier.announce_early_end(),
                self._scaling.dismiss(),
                *map(self._barrier.help_peers, self._records),
                *map(self._keep_spare, range(self._num_spares)),
            )
        }
        try:
            while pending:
                done, _ = await asyncio.wait(pending | background, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
                pending -= done
                background -= done  # a spare that was given up
        finally:
            await cancel(*pending, *background)

    def receive(self, message: Event | Report) -> None:
        """Handle a message from a trainer. Reports from ended attempts are dropped."""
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
                record.step = message.step  # its peers' step, if it has healed
                # The outer step after healing involves no training. If it counted as progress, a replica that fails in
                # every window would never be given up.
                if message.contributed:
                    record.note_progress(message.step)
            case ReplicaStarted(attempt=attempt) if attempt != self._records[message.replica].attempt.number:
                return
            case CopiesOff():
                self._records[message.replica].copies.location = None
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
            # Positions are valid even if the attempt has just failed.
            self._ledger.record(report.shard, report.rank, report.batches, report.data, reader=report.replica)
        if isinstance(report, CopyKept):
            self._ledger.pin(report.replica)
        if report.attempt != record.attempt.number:
            return
        behind = record.attempt.behind
        record.take(report)
        if record.attempt.behind and not behind:
            self._log(ReplicaBehind(replica=report.replica))
        if isinstance(report, OuterStepCommitted):
            for late in (each for each in self._records if each.queued):
                late.attempt.has_state = False
        if isinstance(report, OuterStepCommitted | StateAdopted):
            self._agreement.take(report)
        if isinstance(report, TrainerFinished) and record.held and len(record.outer_steps) == 1:
            self._log(ReplicaFinished(replica=report.replica, step=report.step, outer_step=report.outer_step))
        self._changes.notify()

    def scale(self, replicas: int, reason: str) -> str:
        """Set the number of replicas. Returns one line for the user. Raises Refused."""
        if self._released or self._fatal is not None or self._barrier.early:
            raise Refused("the run is already ending.")
        if replicas > 1 and not self._has_state and all(record.replica is None for record in self._records):
            # With peers it would wait to heal from them instead of loading its checkpoint.
            raise Refused("the only replica is restarting; scale again when it has started.")
        answer = self._scaling.to(replicas, reason)
        if replicas > 1:
            self._launcher.find_checkpoint = None
        return answer

    def end(self, reason: str) -> bool:
        """Request a final checkpoint after the current inner step. Returns False if nothing trains."""
        if not self._barrier.request_early_end():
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
        """Run one replica whenever it is wanted, restarting it as the policy allows, until the run ends."""
        action = Action.START
        while True:
            if not record.wanted or action is Action.START:
                await self._launcher.release_hosts(record)
            await self._changes.until(lambda: self._released or (record.wanted and not record.lost))
            if self._released:
                return
            if action is Action.GIVE_UP:
                action = Action.RESPAWN  # scaling gives it another chance
            if (delay := self._policy.delay(record.failures)) > 0:
                await self._changes.until(lambda: not record.wanted, within=delay)
            if record.wanted:
                action = await self._attempt(record, action)

    async def _attempt(self, record: ReplicaRecord, action: Action) -> Action:
        """Run one attempt of a replica, from launch to cleanup, and return the next action."""
        attempt, launched, training = record.attempt.number, None, None
        try:
            try:
                failure = None
                if (launched := await self._launcher.processes(record, action)) is not None:
                    training = launched.spare_run or asyncio.ensure_future(launched.replica.run())
                    record.replica = launched.replica
                    self._changes.notify()
                    await broadcast(map(launched.replica.tell, self._launcher.missed_orders(launched.launch)))
                    failure = await self._wait_for_end(record, training, launched.hosts)
            except (LaunchError, HostsLost) as error:
                failure = Failure(cause=str(error), hopeless=isinstance(error, LaunchError))
            except Exception as error:
                failure = Failure(cause=one_line(error))
            if self._released:
                return Action.GIVE_UP
            if failure is None:
                assert training is None or training.cancelled(), "a replica stays until it is released or leaves"
                return self._record_departure(record)
            return self._record_failure(record, failure)
        finally:
            record.replica = None
            if launched is not None and training is not None:
                ended = (cancel(training), launched.replica.stop(), self._tell_peers(record, attempt))
                await finish_uncancelled(asyncio.gather(*ended))

    async def _keep_spare(self, number: int) -> None:
        """Maintain a spare, starting once every replica that has hosts is launched."""
        up = lambda: all(record.replica is not None or record.queued for record in self._records if record.wanted)  # noqa: E731
        await self._changes.until(up)
        await self._spares.keep(number)

    async def _wait_for_end(
        self, record: ReplicaRecord, training: asyncio.Future[Failure | None], hosts: Allocation
    ) -> Failure | None:
        """Wait until a replica ends or must be stopped. Returns its failure, or None if released or dismissed."""
        over = lambda: record.attempt.forced_failure is not None or record.attempt.dismissed  # noqa: E731
        stopped, lost = asyncio.create_task(self._changes.until(over)), asyncio.create_task(hosts.lost())
        longest_save = self._policy.stall_timeout_seconds
        moves = asyncio.create_task(move_or_save(record, hosts, self._changes, self._tell_all, longest_save))
        try:
            await asyncio.wait([training, stopped, lost], return_when=asyncio.FIRST_COMPLETED)
            if training.done():
                return training.result()
            if lost.done():
                await self._launcher.release_hosts(record)
                return Failure(cause=lost.result())
            return record.attempt.forced_failure
        finally:
            await cancel(training, stopped, lost, moves)

    async def _tell_peers(self, record: ReplicaRecord, attempt: int) -> None:
        """Tell the other replicas that this attempt has ended, so that their collectives with it abort."""
        if self._released:
            return
        await self._tell_all(PeerGone(record.replica_id, attempt), but=record)
        if positions := self._ledger.left_by(record.replica_id):
            await self._tell_all(DataPositions(positions), but=record)

    async def _tell_all(self, order: Order, but: ReplicaRecord | None = None) -> None:
        """Send an order to all running replicas. A replica that is still launching catches up afterwards."""
        running = [record.replica for record in self._records if record is not but and record.replica is not None]
        await broadcast(replica.tell(order) for replica in running)

    def _record_departure(self, record: ReplicaRecord) -> Action:
        """Record that a replica left, because the run scaled down or it moves to other hosts."""
        attempt, record.copies.location = record.attempt, None
        self._end_attempt(record)
        self._log(ReplicaLeft(replica=record.replica_id, attempt=attempt.number, moves=attempt.moves))
        return Action.START

    def _end_attempt(self, record: ReplicaRecord) -> None:
        record.end_attempt()
        self._agreement.forget(record.replica_id)
        self._changes.notify()

    @property
    def _has_state(self) -> bool:
        """Whether any replica has a state that the others can heal from."""
        return any(record.attempt.has_state for record in self._records)

    def _record_failure(self, record: ReplicaRecord, failure: Failure) -> Action:
        """Record a failure and return the next action. May fail the whole run."""
        attempt, cause = record.attempt.number, failure.cause
        record.failures += 1
        copies, unusable = record.copies, (record.attempt.forced_failure or failure).state_fault is not None
        copies.note_failure(record.step, unusable=unusable, host_lost=record.hosts is None)
        self._end_attempt(record)
        action = Action.GIVE_UP
        if record.wanted and not failure.hopeless:
            try:
                action = self._policy.next(record.failures, cause)
            except Exception as error:
                action = RecoveryPolicy.next(self._policy, record.failures)
                cause += f" ({type(self._policy).__name__}.next raised {one_line(error)})"
        if action is not Action.RESPAWN:
            copies.location = None  # its hosts are released, and may be faulty
        if copies.location is not None and not self._has_state:
            record.attempt.has_state = record.attempt.from_copy = True
        if alone := self._launcher.find_checkpoint is None and not self._has_state:
            action = Action.GIVE_UP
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

    # End of the run ------------------------------------------------------------------------------------------------

    async def _finish(self) -> None:
        """Let all replicas leave once they have finished and agree."""
        if (difference := await self._barrier.reached()) is not None:
            raise RunFailed(difference)
        self._released = self._launcher.over = True
        self._changes.notify()
        await self._barrier.release()

    # The lighthouse ------------------------------------------------------------------------------------------------

    @property
    def _needed(self) -> int:
        """Minimum number of live replicas, which is also the minimum size of a quorum."""
        return self._replicas_needed(sum(record.joined for record in self._records))

    def _quorum_size(self) -> int:
        return self._barrier.quorum_size(self._needed, minimum=self._replicas_needed(1))

    async def _announce_lighthouse(self) -> None:
        await self._tell_all(LighthouseRestarts(self._lighthouse.attempt))


async def _or_run_fails(lighthouse: Awaitable[T]) -> T:
    """Await a call that starts the lighthouse, and convert its errors to RunFailed."""
    try:
        return await lighthouse
    except Exception as error:
        raise RunFailed(f"the lighthouse cannot be started: {one_line(error)}") from error
