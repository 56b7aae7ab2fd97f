"""The end of a run: replicas that have trained all steps, or all that they are to train, stay for the late ones, are
compared, and leave together."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from monarch_titan.control.contracts import EndEarly, JoinQuorum, Leave
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.tasks import ConditionSignal, broadcast

# A quorum that held replicas attend includes the one that asks, which then says so. It formed without it if it does
# not: attend another.
ATTEND_AGAIN_SECONDS = 2.0

# Longest wait for quorums that bring replicas to the same outer step. Taking a peer's state can be most of it.
ALIGN_SECONDS = 600.0


class EndBarrier:
    """Holds replicas at the end, has them help the late ones, and says when all may leave."""

    def __init__(self, records: Sequence[ReplicaRecord], changes: ConditionSignal) -> None:
        self._records, self._changes = records, changes
        self._align = False
        self.early = False
        """Whether the run is to end before its time."""

    def ask(self) -> bool:
        """Have the replicas end after their next outer step; whether there is any that trains."""
        self.early = any(record.step and record.replica is not None for record in self._records)
        self._changes.notify()
        return self.early

    async def tell(self) -> None:
        """Tell those that run once they are to end early; what one of them knows, all know at the next outer step."""
        await self._changes.until(lambda: self.early)
        await broadcast(record.replica.tell(EndEarly()) for record in self._records if record.replica is not None)

    async def attend(self, record: ReplicaRecord) -> None:
        """While a replica is held, have it take part in the quorums that others need; never returns."""
        while True:
            await self._changes.until(lambda: record.held and self._quorum_wanted())
            assert record.replica is not None
            record.attending = True
            with contextlib.suppress(Exception):  # it is failing, and its supervision sees why
                await record.replica.tell(JoinQuorum())
            record.attending = False
            self._changes.notify()
            await self._changes.until(lambda: not self._quorum_wanted(), within=ATTEND_AGAIN_SECONDS)

    def _quorum_wanted(self) -> bool:
        return self._align or any(each.attempt.asking and not each.held for each in self._records)

    async def reached(self) -> str | None:
        """Wait until all are held or lost and none is in a quorum; None if they agree, or how they differ."""
        await self._meet()
        finals: dict[int, set[tuple[int, str]]] = {}
        for record in self._records:
            for rank, report in record.attempt.finished.items():
                finals.setdefault(rank, set()).add((report.outer_step, report.state))
        different = [rank for rank, states in finals.items() if len(states) > 1]
        return f"the replicas' global parameters differ at the end, on rank {min(different)}" if different else None

    async def _meet(self) -> None:
        """Wait until all are at one outer step and in no quorum, or until helping each other there takes too long."""
        in_time = True
        while in_time:
            await self._changes.until(self._all_held)
            if await self._changes.until(self._settled, within=ATTEND_AGAIN_SECONDS):
                return
            # The last outer step committed on some only, and a quorum heals the others. Or some wait in one that is
            # over for their peers: it takes all to get them out.
            self._align = True
            self._changes.notify()
            # One that dies in it may need long to come back, and then asks for its quorums itself.
            in_time = await self._changes.until(lambda: self._settled() or not self._all_held(), within=ALIGN_SECONDS)
            self._align = False

    async def release(self) -> None:
        """Let all leave."""
        held = [record.replica for record in self._records if record.replica is not None]
        await asyncio.gather(*(replica.tell(Leave()) for replica in held), return_exceptions=True)

    def _all_held(self) -> bool:
        return all(record.held for record in self._records if record.present)

    def _settled(self) -> bool:
        outer_steps = set().union(*(record.outer_steps for record in self._records))
        return self._all_held() and len(outer_steps) == 1 and not any(record.attending for record in self._records)
