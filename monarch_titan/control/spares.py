"""Hot spares: processes that have built what they can without knowing whose place they will take."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from monarch_titan.control.contracts import Allocation, Cluster, Failure, Launch, LaunchError, Pool, Replica
from monarch_titan.control.events import Event, SpareFailed
from monarch_titan.control.recovery import Action, RecoveryPolicy
from monarch_titan.control.tasks import ConditionSignal, cancel, finish_uncancelled
from monarch_titan.errors import one_line

# A spare that is told its place answers at once or is of no use.
ASSIGN_SECONDS = 5.0


@dataclass(slots=True)
class Running:
    """A replica whose processes are up, and how they end."""

    replica: Replica
    end: asyncio.Future[Failure | None]
    hosts: Allocation
    launch: Launch


@dataclass(slots=True, eq=False)
class Spare:
    """One that waits for a place."""

    number: int
    replica: Replica
    end: asyncio.Future[Failure | None]
    hosts: Allocation
    ready: bool = False
    left: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when it is a spare no longer: it has a place, or it is of no use."""
    settled: Callable[[], bool] | None = None
    """Whether the replica that it has become is past its start; None unless it has a place."""


class Spares:
    """Keeps as many spares as are wanted, and gives them places.

    Args:
        cluster: starts their processes.
        hosts: where they run; a spare that takes a place keeps its own.
        log: takes every event, in order.
    """

    def __init__(
        self,
        cluster: Cluster,
        hosts: Pool,
        policy: RecoveryPolicy,
        changes: ConditionSignal,
        log: Callable[[Event], None],
    ) -> None:
        self._cluster, self._hosts = cluster, hosts
        self._policy, self._changes, self._log = policy, changes, log
        self._waiting: list[Spare] = []

    def note_ready(self, number: int) -> None:
        """A spare has built what it can."""
        for spare in self._waiting:
            spare.ready = spare.ready or spare.number == number

    async def take(self, launch: Launch, settled: Callable[[], bool]) -> Running | None:
        """Processes that are this replica now, those of the readiest spare; None when there is no spare.

        Args:
            settled: whether the replica is past its start. Its successor as a spare does not fight it for the cores.
        """
        while self._waiting:
            spare = max(self._waiting, key=lambda spare: spare.ready)
            self._waiting.remove(spare)
            assign = asyncio.ensure_future(spare.replica.assign(launch))
            try:
                await asyncio.wait([assign, spare.end], timeout=ASSIGN_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            finally:
                if not assign.done():
                    await cancel(assign)
                refused = assign.cancelled() or assign.exception() is not None
                spare.left.set()
            # Nothing is awaited from here on: whoever asked has it now, and is not cancelled without it.
            if not refused and not spare.end.done():
                spare.settled = settled
                return Running(spare.replica, spare.end, spare.hosts, launch)
        return None

    async def keep(self, number: int) -> None:
        """Have a spare of this number ready, again and again; returns when it is given up."""
        failures, action = 0, Action.RESPAWN
        while action is not Action.GIVE_UP:
            await asyncio.sleep(self._policy.delay(failures))
            failure, was_ready = await self._one(number)
            if failure is None:
                failures = 0
                continue
            failures = 1 if was_ready else failures + 1
            hopeless = failure.hopeless or failures >= self._policy.max_failures
            action = Action.GIVE_UP if hopeless else Action.RESPAWN
            self._log(
                SpareFailed(
                    spare=number,
                    rank=failure.rank,
                    cause=failure.cause or "its process died",
                    log=failure.log,
                    action=action.value,
                )
            )

    async def _one(self, number: int) -> tuple[Failure | None, bool]:
        """One spare, from its launch until it has a place or nothing is left of it; its failure, if it was ready."""
        try:
            hosts = await self._hosts.take(f"spare{number}")
        except LaunchError as error:
            return Failure(cause=str(error), hopeless=True), False
        except Exception as error:
            return Failure(cause=one_line(error)), False
        try:
            replica = await self._cluster.launch_spare(number, hosts)
        except Exception as error:
            await hosts.release()
            return Failure(cause=one_line(error)), False
        spare = Spare(number, replica, asyncio.ensure_future(replica.run()), hosts)
        self._waiting.append(spare)
        left = asyncio.create_task(spare.left.wait())
        try:
            await asyncio.wait([spare.end, left], return_when=asyncio.FIRST_COMPLETED)
            if (settled := spare.settled) is not None:
                await self._changes.until(settled)
                return None, True
            return _failure(spare), spare.ready
        finally:
            left.cancel()
            if spare.settled is None:
                self._waiting = [other for other in self._waiting if other is not spare]
                await finish_uncancelled(asyncio.gather(cancel(left, spare.end), replica.stop()))
                await hosts.release()


def _failure(spare: Spare) -> Failure:
    """Why a spare is of no use."""
    if not spare.end.done():
        return Failure(cause=f"it gave no answer within {ASSIGN_SECONDS:g} s")
    if (error := spare.end.exception()) is not None:
        return Failure(cause=one_line(error))
    return spare.end.result() or Failure(cause="it left unasked")
