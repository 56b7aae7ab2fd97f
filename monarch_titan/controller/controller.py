"""Runs every replica to completion, restarts failed ones, and compares their final states."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from typing import TypeVar

from monarch_titan.control.contracts import (
    CheckpointCatalog,
    ClusterHandle,
    DataPositions,
    HostAllocation,
    HostShortage,
    LighthouseRestarts,
    Order,
    PeerGone,
    ReplicaFailure,
    ReplicasWanted,
)
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.events import (
    BatchesCleared,
    CheckpointSaved,
    CodeWarning,
    CopiesOff,
    DataWarning,
    Event,
    OuterStep,
    OutlierFound,
    ReplicaBehind,
    ReplicaFailed,
    ReplicaFinished,
    ReplicaLeft,
    ReplicaLost,
    ReplicaStarted,
    RunEnding,
    SpareReady,
    SpikePersisted,
    Step,
    WriteFailed,
)
from monarch_titan.control.folder.requests import RequestRefused
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.control.trainer_reports import (
    AtStep,
    BatchesLoaded,
    BatchRead,
    CodeRefused,
    CopyKept,
    MembersDiffer,
    OuterStepCommitted,
    PositionSent,
    ShardOpened,
    StateAdopted,
    TrainerFinished,
    TrainerReport,
    WindowTimed,
)
from monarch_titan.controller.absent_shards import AbsentShards
from monarch_titan.controller.batch_checks import BatchChecks
from monarch_titan.controller.end_barrier import EndBarrier
from monarch_titan.controller.failures.blame import FailureDecision
from monarch_titan.controller.failures.final_message import SavedBatches
from monarch_titan.controller.failures.history import FailureHistory
from monarch_titan.controller.failures.incidents import FailureIncident
from monarch_titan.controller.failures.suspect_hosts import SuspectHosts
from monarch_titan.controller.full_restart import FullRestart
from monarch_titan.controller.lighthouse_restart import LighthouseSupervisor
from monarch_titan.controller.replica_launcher import ReplicaLauncher
from monarch_titan.controller.replica_record import InitialState, LeaveReason, ReplicaAttempt, ReplicaRecord
from monarch_titan.controller.run_outcome import RunOutcome
from monarch_titan.controller.scaling import ReplicaScaler
from monarch_titan.controller.spares import SparePool
from monarch_titan.controller.state_agreement import StateAgreement
from monarch_titan.controller.straggler_replacement import StragglerReplacement
from monarch_titan.controller.stragglers import StragglerDetector
from monarch_titan.controller.time_limit import move_or_save
from monarch_titan.controller.wait_limits import WaitLimits
from monarch_titan.errors import RunFailed, one_line
from monarch_titan.runtime.tasks import ConditionSignal, broadcast, cancel, finish_uncancelled

T = TypeVar("T")


class Controller:
    """Supervises replicas and the lighthouse.

    Args:
        cluster: starts their processes.
        replicas_needed: maps a number of replicas to the minimum that must be alive.
        max_replicas: upper limit for scaling; ``num_replicas`` by default.
        log: receives every event, in order.
        outer_steps: whether replicas take outer steps. If not, reaching a new inner step resets the failure count.
        load_step: step of the checkpoint that the run resumes from, if any.
        checkpoints: the checkpoints to restart from if no replica has a state; None if the run has none.
        restarts: whether a failure may take the run back to a checkpoint.
        downloaded: set while the run's folder has the files of the checkpoint to load.
        start: the id of this start.
        without_state: replicas that have saved no checkpoint at ``load_step``.
        heirs: replicas that load that of another.
        spares: number of hot spares.
        hosted_lighthouse: whether the lighthouse runs on the replicas' hosts, and so cannot start before them. Such a
            run has a scheduler, which it asks for other hosts if a replica stays slow.
        ledger: data positions of the resumed run.
        skip_data: ``monarch.skip_data``, for the advice after a failure.
        shortage: that of the launcher.
        trained_seconds: the time for which earlier starts have trained.
        end_callbacks: the import paths of the callbacks that have an ``on_end``.
    """

    def __init__(
        self,
        cluster: ClusterHandle,
        *,
        num_replicas: int,
        replicas_needed: Callable[[int], int],
        ranks_per_replica: int,
        policy: RecoveryPolicy,
        log: Callable[[Event], None],
        outer_steps: bool = True,
        load_step: int | None = None,
        checkpoints: CheckpointCatalog | None = None,
        restarts: bool = True,
        downloaded: asyncio.Event | None = None,
        start: str = "",
        without_state: Collection[int] = (),
        heirs: Collection[int] = (),
        spares: int = 0,
        hosted_lighthouse: bool = False,
        max_replicas: int | None = None,
        ledger: DataLedger | None = None,
        skip_data: Sequence[int] = (),
        shortage: HostShortage | None = None,
        trained_seconds: float = 0.0,
        end_callbacks: Sequence[str] = (),
    ) -> None:
        self._shortage = shortage
        self._hosted_lighthouse = hosted_lighthouse
        self._replicas_needed = replicas_needed
        self._min_replicas = replicas_needed(1)
        """``monarch.min_replicas``, or 1 if that is not set."""
        self._policy = policy
        self._log = log
        self._changes = ConditionSignal()
        origin = InitialState(step=load_step or 0, heirs=tuple(heirs))
        origins = {each: origin for each in range(num_replicas) if each not in without_state}
        self._records = [
            ReplicaRecord(
                replica_id,
                ranks_per_replica,
                self._changes,
                outer_steps,
                attempt=ReplicaAttempt.starting_from(origins.get(replica_id)),
                wanted=replica_id < num_replicas,
                joined=replica_id < num_replicas,
            )
            for replica_id in range(max_replicas or num_replicas)
        ]
        self._barrier = EndBarrier(self._records, self._changes)
        self._scaling = ReplicaScaler(self._records, replicas_needed, self._changes, log)
        self.patience = WaitLimits(self._records, policy, self._min_replicas, self._changes, log)
        self._num_spares = spares
        self._saved_batches = SavedBatches(skip_data)
        self._ledger = ledger or DataLedger()
        self._writes_checkpoints = checkpoints is not None and restarts
        self._restart = FullRestart(
            self._records, checkpoints, self._ledger, self._changes, log, self.patience, returns=restarts
        )
        self._failures = FailureHistory(
            self._records,
            policy,
            self.patience,
            self._barrier,
            self._restart,
            log,
            is_cluster=hosted_lighthouse,  # only a local run has its lighthouse beside the controller
            load_step=load_step or 0,
            saves=self._writes_checkpoints,
            trained_seconds=trained_seconds,
        )
        self.ending = RunOutcome(
            self._records,
            self._barrier,
            self._restart,
            self.patience,
            self._failures,
            self._changes,
            log,
            min_replicas=self._min_replicas,
            saved_batches=self._saved_batches if self._writes_checkpoints else None,
            end_callbacks=end_callbacks,
        )
        self._spares = SparePool(cluster, policy, self._changes, log, self._failures)
        self._absent_shards = AbsentShards(self._records, self._ledger, self._changes)
        self._agreement = StateAgreement(self._records, log, self.ending.fail)
        self._suspect_hosts = SuspectHosts(self._records)
        self._stragglers = StragglerDetector(self._records, policy, log)
        self._replacement = StragglerReplacement(
            self._records,
            self._spares,
            self._changes,
            starts_spare=hosted_lighthouse and not spares,
            ending=lambda: self.ending.has_begun,
            log=log,
        )
        self._lighthouse = LighthouseSupervisor(
            cluster.start_lighthouse,
            self._quorum_size,
            self._announce_lighthouse,
            policy,
            self._changes,
            log,
            self.patience.is_waiting,
        )
        self._launcher = ReplicaLauncher(
            cluster,
            self._spares,
            self._lighthouse,
            self._records,
            self._ledger,
            self._changes,
            downloaded,
            start,
        )
        self._announced_replicas = num_replicas
        self._batches = BatchChecks()
        self._warnings: set[str] = set()
        self._free_copies = cluster.free_copies

    async def run(self) -> None:
        """Return once all replicas have finished and agree. Raises RunFailed if that becomes impossible."""
        server = None if self._hosted_lighthouse else await _or_run_fails(self._lighthouse.start())
        pending = {asyncio.create_task(task) for task in (self._finish(), *map(self._supervise, self._records))}
        background = {
            asyncio.create_task(task)
            for task in (
                self.ending.watch(self._shortage, self._quorum_size),
                self._restart.free_stranded_states(),
                _or_run_fails(self._lighthouse.keep(server)),
                self._absent_shards.keep(),
                self._barrier.announce_early_end(),
                self._barrier.announce_saves(),
                self._scaling.dismiss(),
                self._announce_scale(),
                self._replacement.replace_slow_replicas(),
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
            await self._stragglers.close()

    # Replicas ------------------------------------------------------------------------------------------------------

    async def _supervise(self, record: ReplicaRecord) -> None:
        """Run one replica whenever it is wanted, restarting it as the policy allows, until the run ends."""
        action = Action.START
        while True:
            has_left = not record.wanted or record.lost
            if has_left:
                await self._launcher.release_hosts(record, replace=False)
                record.copies.forget("the replica had left the run")
                self._free_copies(record.replica_id)
            elif action is Action.START:
                await self._launcher.release_hosts(record, replace=True)
            await self._changes.until(lambda: self.ending.has_finished or (record.wanted and not record.lost))
            if self.ending.has_finished:
                return
            if action is Action.GIVE_UP:
                action = Action.RESPAWN  # scaling gives it another chance
            await self._wait_to_restart(record)
            if record.wanted:
                action = await self._attempt(record, action)

    async def _wait_to_restart(self, record: ReplicaRecord) -> None:
        def is_urgent() -> bool:
            return not record.wanted or self._barrier.ends_early

        if (delay := self._policy.delay(record.failures)) > 0:
            await self._changes.until(is_urgent, within=delay)
        await self._changes.until(lambda: is_urgent() or self._failures.wait_is_over(record))

    async def _attempt(self, record: ReplicaRecord, action: Action) -> Action:
        """Run one attempt of a replica, from launch to cleanup, and return the next action."""
        attempt = record.attempt.number
        launched = None
        training = None
        try:
            try:
                failure = None
                if (launched := await self._launcher.processes(record, action)) is not None:
                    training = launched.spare_run or asyncio.ensure_future(launched.replica.run())
                    record.note_running(launched.replica)
                    await broadcast(map(launched.replica.tell, self._launcher.missed_orders(launched.launch)))
                    failure = await self._wait_for_end(record, training, launched.hosts)
            except Exception as error:
                failure = ReplicaFailure.of(error)
            if self.ending.has_finished:
                return Action.GIVE_UP
            if failure is None:
                assert training is None or training.cancelled(), "a replica stays until it is released or leaves"
                if record.attempt.recalled and record.wanted:
                    record.end_attempt()
                    self._agreement.forget(record.replica_id)
                    return Action.RESPAWN
                return self._record_departure(record)
            if failure.damaged_file and await self._restart.rule_out(record, failure.damaged_file):
                return Action.RESPAWN
            return self._record_failure(record, failure)
        finally:
            record.note_stopped()
            if launched is not None and training is not None:
                cleanups = (cancel(training), launched.replica.stop(), self._tell_peers(record, attempt))
                await finish_uncancelled(asyncio.gather(*cleanups))

    async def _wait_for_end(
        self, record: ReplicaRecord, training: asyncio.Future[ReplicaFailure | None], hosts: HostAllocation
    ) -> ReplicaFailure | None:
        """Wait until a replica ends or must be stopped. Returns its failure, or None if it has not failed."""
        attempt = record.attempt

        def must_stop() -> bool:
            # Its hosts may have come just as the others finished. It would wait for their state for ever.
            is_late = self.ending.has_finished and not record.held
            return attempt.forced_failure is not None or attempt.dismissed or attempt.recalled or is_late

        stopped = asyncio.create_task(self._changes.until(must_stop))
        lost = asyncio.create_task(hosts.lost())
        longest_save = self._policy.stall_timeout_seconds
        moves = asyncio.create_task(move_or_save(record, hosts, self._tell_all, longest_save))
        try:
            await asyncio.wait([training, stopped, lost], return_when=asyncio.FIRST_COMPLETED)
            if training.done():
                return training.result()
            if lost.done():
                failure = await ReplicaFailure.of_lost(hosts, lost.result())
                await self._launcher.release_hosts(record)
                return failure
            return record.attempt.forced_failure
        finally:
            await cancel(training, stopped, lost, moves)

    def _record_failure(self, record: ReplicaRecord, failure: ReplicaFailure) -> Action:
        """Carry out the decision about a failure, and return the next action."""
        attempt = record.attempt.number
        incident, decision = self._failures.of_replica(record, failure, run_fails=self.ending.is_failing)
        self._end_failed_attempt(record, incident, decision)
        self._restart.allow_return(allowed=decision.may_return)
        if decision.saves_only:
            self._save_copy_of(record)
        action = Action.GIVE_UP if self.ending.has_no_state_after(decision) else decision.action
        event = ReplicaFailed(
            replica=record.replica_id,
            attempt=attempt,
            rank=failure.rank,
            step=record.step,
            cause=incident.cause,
            log=failure.log,
            action=action.value,
            last_lines=failure.last_lines,
            blame=decision.blame.value,
            awaits_peer=decision.awaits_peer,
        )
        if (repeat := decision.repeat) is not None:
            seconds_left = round(repeat.seconds_left, 1)
            event = replace(event, place=repeat.place, suspect=repeat.blame.value, seconds_left=seconds_left)
        self._log(event)
        if action is Action.GIVE_UP and record.wanted:
            record.give_up()
            self._log(ReplicaLost(replica=record.replica_id, failures=record.failures, cause=incident.cause))
        self.ending.note_failure(record, incident, decision)
        if not record.wanted:
            self._log(ReplicaLeft(replica=record.replica_id, attempt=attempt))
            return Action.START
        return action

    def _end_failed_attempt(self, record: ReplicaRecord, incident: FailureIncident, decision: FailureDecision) -> None:
        fault = incident.fault
        record.fail(incident.kind, excused=not decision.counts, run_step=incident.progress)
        self._agreement.forget(record.replica_id)
        if fault is StateFault.BAD_HOST and record.hosts is not None:
            record.note_wrong_numbers()
        if decision.doubts_copy:
            # After a NaN, a lone replica may try its copy again. The NaN may not recur, and can spread to no peer.
            harmless = fault is StateFault.DIVERGED and self._restart.single
            host_lost = record.hosts is None
            record.copies.note_failure(record.step, unusable=bool(fault) and not harmless, host_lost=host_lost)
        if decision.action is not Action.RESPAWN:
            record.copies.forget("its hosts were replaced")  # they may be faulty

    def _save_copy_of(self, record: ReplicaRecord) -> None:
        """Restart only this replica, and only to turn its copy into a checkpoint."""
        record.save_only()
        for peer in self._records:
            if peer is not record:
                peer.copies.forget("the run is ending")

    def _record_departure(self, record: ReplicaRecord) -> Action:
        """Record that a replica left, because the run scaled down, it moves to other hosts, or it is replaced."""
        attempt = record.attempt
        record.depart()
        self._agreement.forget(record.replica_id)
        moves = attempt.leaving is LeaveReason.TIME_LIMIT
        self._log(ReplicaLeft(replica=record.replica_id, attempt=attempt.number, moves=moves))
        return Action.RESPAWN if attempt.leaving is LeaveReason.SLOW else Action.START

    async def _tell_peers(self, record: ReplicaRecord, attempt: int) -> None:
        """Tell the other replicas that this attempt has ended, so that their collectives with it abort."""
        if self.ending.has_finished:
            return
        await self._tell_all(PeerGone(record.replica_id, attempt), but=record)
        if positions := self._ledger.left_by(record.replica_id):
            await self._tell_all(DataPositions(positions), but=record)

    async def _tell_all(self, order: Order, but: ReplicaRecord | None = None) -> None:
        """Send an order to all running replicas. A replica that is still launching catches up afterwards."""
        running = [record.replica for record in self._records if record is not but and record.replica is not None]
        await broadcast(replica.tell(order) for replica in running)

    # Messages of trainers, and requests of the user ----------------------------------------------------------------

    def receive(self, message: Event | TrainerReport) -> None:
        """Handle a message from a trainer. Reports from ended attempts are dropped."""
        if isinstance(message, TrainerReport):
            self._receive_report(message)
            return
        match message:
            case Step():
                self._records[message.replica].take_step(message.step)
                self._note_progress(self._records[message.replica])
            case OuterStep(committed=True):
                self._records[message.replica].take_outer_step(
                    message.step, contributed=message.contributed, repeated=message.repeated_steps
                )
                self._note_progress(self._records[message.replica])
                if self._writes_checkpoints:
                    self._saved_batches.note_committed(message.step, message.seen_batches)
            case ReplicaStarted(attempt=attempt) if attempt != self._records[message.replica].attempt.number:
                return
            case CopiesOff():
                self._records[message.replica].copies.turn_off()
            case CheckpointSaved() | WriteFailed(replica=int()):
                assert message.replica is not None
                self._records[message.replica].note_save_ended(message.step)
                if isinstance(message, CheckpointSaved):
                    self._restart.note_saved(message.step)
                    self._failures.note_passed(message.step)  # no later step shows that for the last one
                    self._saved_batches.note_saved(self._failures.saved)
            case SpareReady():
                self._spares.note_ready(message.spare)
            case OutlierFound(action="left out"):
                self._suspect_hosts.note_outlier(message)
            case BatchesCleared():
                self._suspect_hosts.note_cleared(message)
            case SpikePersisted():
                self.ending.note_spike(message)
            case CodeWarning() | DataWarning():
                if message.reason in self._warnings:
                    return
                self._warnings.add(message.reason)
        self._log(message)

    def _note_progress(self, record: ReplicaRecord) -> None:
        self.patience.note_progress(record.furthest)
        if not record.failures:
            self._failures.settle(record.name)

    def _receive_report(self, report: TrainerReport) -> None:
        record = self._records[report.replica]
        if isinstance(report, PositionSent):
            self._ledger.note_sent(report.shard, report.rank, report.batches, report.data, reader=report.replica)
            return
        if isinstance(report, OuterStepCommitted):
            # Positions are valid even if the attempt has just failed.
            self._ledger.record(report.shard, report.rank, report.batches, report.data, reader=report.replica)
            if report.rank == 0:
                self._failures.note_trained(report.shard, report.batches)
        if isinstance(report, BatchesLoaded):
            self._saved_batches.note_committed(report.step, report.committed)
        if isinstance(report, CopyKept):
            self._ledger.pin(report.replica)
        if isinstance(report, BatchRead):
            if problem := self._batches.misplacement(report):
                self.receive(CodeWarning(reason=problem))
            if problem := self._batches.duplication(report):
                self.ending.refuse_code(problem, saves=self._batches.has_work)
            return
        if isinstance(report, CodeRefused):
            self.ending.refuse_code(report.reason, saves=report.saves)
        if report.attempt != record.attempt.number or record.attempt.recalled:
            return
        if isinstance(report, AtStep):
            record.note_at(report, asyncio.get_running_loop().time())
            self._failures.note_trained(report.shard, report.batches.start, report.step)
            return
        behind = record.attempt.behind
        record.take(report)
        if record.attempt.behind and not behind:
            self._log(ReplicaBehind(replica=report.replica))
        if isinstance(report, OuterStepCommitted) and self._agreement.note_commit(report):
            for peer in self._records:
                if peer is not record:
                    peer.note_peer_commit()
        if isinstance(report, OuterStepCommitted | StateAdopted):
            self._agreement.take(report)
        if isinstance(report, WindowTimed):
            self._stragglers.take(report)
        if isinstance(report, MembersDiffer):
            self._agreement.judge(report)
        if isinstance(report, ShardOpened):
            self._absent_shards.note(report)
        if isinstance(report, TrainerFinished) and record.held:
            ranks_agree = len(record.outer_steps) == 1
            if ranks_agree:
                self._log(ReplicaFinished(replica=report.replica, step=report.step, outer_step=report.outer_step))

    @property
    def is_training(self) -> bool:
        """Whether a replica runs and has taken a step."""
        return any(record.step and record.replica is not None for record in self._records)

    def scale(self, replicas: int, reason: str) -> str:
        """Set the number of replicas. Returns one line for the user. Raises RequestRefused."""
        if self.ending.has_begun:
            raise RequestRefused("the run is already ending.")
        return self._scaling.to(replicas, reason)

    def save(self) -> int:
        """Request a checkpoint after the current inner step, and return that step. Raises RequestRefused."""
        if not (step := max((record.step for record in self._records if record.replica is not None), default=0)):
            raise RequestRefused("no replica is training yet, so there is nothing new to save.")
        self._barrier.request_save()
        return step

    def end(self, reason: str) -> bool:
        """Request a final checkpoint after the current inner step. Returns False if nothing trains."""
        if not self._barrier.request_early_end():
            return False
        self._log(RunEnding(reason=reason))
        return True

    # Tasks in the background ---------------------------------------------------------------------------------------

    async def _keep_spare(self, number: int) -> None:
        """Maintain a spare, starting once every replica that has hosts is launched."""

        def all_are_launched() -> bool:
            return all(record.replica is not None or record.queued for record in self._records if record.wanted)

        await self._changes.until(all_are_launched)
        await self._spares.keep(number)

    async def _announce_scale(self) -> None:
        """Tell the replicas each new number, which changes the tokens that a step should have. Never returns."""
        while True:
            await self._changes.until(lambda: self._launcher.wanted_replicas != self._announced_replicas)
            self._announced_replicas = self._launcher.wanted_replicas
            await self._tell_all(ReplicasWanted(self._announced_replicas))

    async def _finish(self) -> None:
        """Let all replicas leave once they have finished and agree."""
        await self.ending.finish(self._policy.max_spike_steps)
        self._launcher.over = True
        self._changes.notify()
        await self._barrier.release()

    # The lighthouse ------------------------------------------------------------------------------------------------

    def _quorum_size(self) -> int:
        """Return the smallest quorum: a majority, so that a minority that is cut off never trains a separate model.

        An attempt that has ended is no such risk: its processes are dead, or the lighthouse has shut them out.
        So a quorum needs no more members than there are replicas with a state.
        """
        minimum = 1 if self.ending.is_failing else self._min_replicas
        majority = self._replicas_needed(sum(record.joined for record in self._records))
        with_state = sum(record.has_state for record in self._records)
        return self._barrier.quorum_size(min(majority, max(minimum, with_state)), minimum)

    async def _announce_lighthouse(self) -> None:
        await self._tell_all(LighthouseRestarts(self._lighthouse.attempt))


async def _or_run_fails(lighthouse: Awaitable[T]) -> T:
    """Await a call that starts the lighthouse, and convert its errors to RunFailed."""
    try:
        return await lighthouse
    except Exception as error:
        raise RunFailed(f"the lighthouse cannot be started: {one_line(error)}") from error
