"""Hot spares: standby processes that have built everything that does not depend on the replica they will replace."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from monarch_titan.control.contracts import ClusterHandle, HostAllocation, LaunchSettings, ReplicaFailure, ReplicaHandle
from monarch_titan.control.events import Event, SpareFailed, SpareLeft
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.controller.failures.history import FailureHistory
from monarch_titan.runtime.tasks import ConditionSignal, cancel, finish_uncancelled
from monarch_titan.runtime.timeouts import ASSIGN_SECONDS


@dataclass(slots=True)
class LaunchedReplica:
    """A replica whose processes are up."""

    replica: ReplicaHandle
    hosts: HostAllocation
    launch: LaunchSettings
    spare_run: asyncio.Future[ReplicaFailure | None] | None = None
    """The pending ``replica.run()`` of a former spare, which builds its model in that call. None for new processes."""


@dataclass(slots=True, eq=False)
class HotSpare:
    """A launched spare that waits for an assignment."""

    number: int
    replica: ReplicaHandle
    end: asyncio.Future[ReplicaFailure | None]
    hosts: HostAllocation
    ready: bool = False
    left: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the spare is assigned or discarded."""
    settled: Callable[[], bool] | None = None
    """Returns whether the replica that it became has finished starting; None until it is assigned."""


class _Failed(NamedTuple):
    failure: ReplicaFailure
    action: Action


class SparePool:
    """Maintains the configured number of spares and assigns them to replicas.

    Args:
        cluster: provides their hosts and starts their processes. An assigned spare keeps its hosts.
        log: receives every event, in order.
    """

    def __init__(
        self,
        cluster: ClusterHandle,
        policy: RecoveryPolicy,
        changes: ConditionSignal,
        log: Callable[[Event], None],
        failures: FailureHistory,
    ) -> None:
        self._failures = failures
        self._cluster = cluster
        self._policy = policy
        self._changes = changes
        self._log = log
        self._waiting: list[HotSpare] = []

    def note_ready(self, number: int) -> None:
        """Record that a spare has finished building."""
        for spare in self._waiting:
            if spare.number == number:
                spare.ready = True
        self._failures.settle(name_of(number))
        self._changes.notify()

    @property
    def any_ready(self) -> bool:
        """Whether a spare has finished building and waits for an assignment."""
        return any(spare.ready for spare in self._waiting)

    async def take(self, launch: LaunchSettings, settled: Callable[[], bool]) -> LaunchedReplica | None:
        """Assign a spare to a launch, preferring one that is ready. Returns None if there is no spare.

        Args:
            settled: returns whether the replica has finished starting. The next spare waits for that, so that the two
                do not compete for CPU cores.
        """
        while self._waiting:
            spare = max(self._waiting, key=lambda spare: spare.ready)
            self._waiting.remove(spare)
            assign = asyncio.ensure_future(spare.replica.assign(launch))
            try:
                await asyncio.wait([assign, spare.end], timeout=ASSIGN_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            finally:
                try:
                    if not assign.done():
                        await cancel(assign)
                finally:
                    spare.left.set()
                refused = assign.cancelled() or assign.exception() is not None
            # No await from here on, so the caller cannot be cancelled before it owns the spare.
            if not refused and not spare.end.done():
                spare.settled = settled
                return LaunchedReplica(spare.replica, spare.hosts, launch, spare.end)
        return None

    async def keep(self, number: int) -> None:
        """Keep a spare with this number available. Returns when the spare is given up."""
        while True:
            await asyncio.sleep(self._policy.delay(self._failures.in_a_row(name_of(number))))
            if (failed := await self._run_spare(number)) is None:
                self._failures.settle(name_of(number))
                continue
            self._log_failure(number, failed.failure, failed.action)
            if failed.action is Action.GIVE_UP:
                return

    async def start_once(self, number: int) -> ReplicaFailure | None:
        """Run a spare until it is assigned, or return its failure. Cancelling ends it unless it was assigned."""
        try:
            failed = await self._run_spare(number)
        finally:
            self._log(SpareLeft(spare=number))
        if failed is None:
            return None
        self._log_failure(number, failed.failure, Action.GIVE_UP)
        return failed.failure

    def _decide(self, number: int, failure: ReplicaFailure, hosts: HostAllocation | None) -> _Failed:
        """Decide about a failure while the spare still has its hosts. The next spare always asks for hosts anew."""
        decision = self._failures.of_spare(name_of(number), failure, hosts)
        return _Failed(failure, Action.GIVE_UP if decision.action is Action.GIVE_UP else Action.RESPAWN)

    def _log_failure(self, number: int, failure: ReplicaFailure, action: Action) -> None:
        self._log(
            SpareFailed(spare=number, rank=failure.rank, cause=failure.cause, log=failure.log, action=action.value)
        )

    async def _run_spare(self, number: int) -> _Failed | None:
        """Run one spare until it is assigned or cleaned up. Returns its failure, if any."""
        try:
            hosts = await self._cluster.allocate(name_of(number))
        except Exception as error:
            return self._decide(number, ReplicaFailure.of(error), None)
        try:
            replica = await self._cluster.launch_spare(number, hosts)
        except asyncio.CancelledError:
            await finish_uncancelled(hosts.release())
            raise
        except Exception as error:
            failed = self._decide(number, ReplicaFailure.of(error), hosts)
            await hosts.release(replace=True)
            return failed
        spare = HotSpare(number, replica, asyncio.ensure_future(replica.run()), hosts)
        self._waiting.append(spare)
        left = asyncio.create_task(spare.left.wait())
        try:
            await asyncio.wait([spare.end, left], return_when=asyncio.FIRST_COMPLETED)
            if (settled := spare.settled) is not None:
                await self._changes.until(settled)
                return None
            return self._decide(number, _failure(spare), hosts)
        finally:
            left.cancel()
            if spare not in self._waiting:  # an assignment under way decides who owns its processes
                await finish_uncancelled(spare.left.wait())
            if spare.settled is None:
                self._waiting = [other for other in self._waiting if other is not spare]
                self._changes.notify()
                has_failed = spare.end.done()
                await finish_uncancelled(asyncio.gather(cancel(left, spare.end), replica.stop()))
                await hosts.release(replace=has_failed)


def name_of(number: int) -> str:
    """Return a spare's name as the owner of hosts."""
    return f"spare{number}"


def _failure(spare: HotSpare) -> ReplicaFailure:
    """Return the reason for discarding a spare."""
    if not spare.end.done():
        return ReplicaFailure(cause=f"it gave no answer within {ASSIGN_SECONDS:g} s")
    if (error := spare.end.exception()) is not None:
        return ReplicaFailure.of(error)
    return spare.end.result() or ReplicaFailure(cause="it exited unexpectedly")
