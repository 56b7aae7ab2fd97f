"""The barrier at the end of a run: finished replicas wait for late ones, are compared, and exit together."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence

from monarch_titan.control.contracts import EndEarly, ExitPermission, JoinQuorum, SaveNow
from monarch_titan.controller.replica_record import ReplicaRecord
from monarch_titan.runtime.tasks import ConditionSignal, broadcast
from monarch_titan.runtime.timeouts import ALIGN_SECONDS

# A replica that requested a quorum reports when it has one. Without that report after this long, the quorum formed
# without it, and the held replicas join another.
ATTEND_AGAIN_SECONDS = 2.0

ANNOUNCE_AGAIN_SECONDS = 1.0


class EndBarrier:
    """Holds finished replicas, sends them into quorums to help late ones, and decides when all may exit."""

    def __init__(self, records: Sequence[ReplicaRecord], changes: ConditionSignal) -> None:
        self._records = records
        self._changes = changes
        self._align = False
        self._wants_save = False
        self.ends_early = False
        """Whether an early end was requested."""

    def request_save(self) -> None:
        """Request a checkpoint after the current inner step."""
        self._wants_save = True
        self._changes.notify()

    def request_early_end(self) -> bool:
        """Request an end after the current inner step. Returns False if no replica has work to save."""
        self.ends_early |= any(
            record.step and (record.replica is not None or record.copies.location is not None)
            for record in self._records
        )
        self._changes.notify()
        return self.ends_early

    def quorum_size(self, needed: int, minimum: int) -> int:
        """Lower the quorum size ``needed`` towards ``minimum`` if an urgent checkpoint would wait for queued peers."""
        if not (self.ends_early or any(record.attempt.expiring for record in self._records)):
            return needed
        return min(needed, max(minimum, sum(record.present for record in self._records)))

    async def announce_early_end(self) -> None:
        """Broadcast an early end once requested, repeatedly: a replica that is starting misses it. Never returns."""
        await self._changes.until(lambda: self.ends_early)
        while True:
            await broadcast(record.replica.tell(EndEarly()) for record in self._records if record.replica is not None)
            await asyncio.sleep(ANNOUNCE_AGAIN_SECONDS)

    async def announce_saves(self) -> None:
        """Broadcast each requested checkpoint. Never returns."""
        while True:
            await self._changes.until(lambda: self._wants_save)
            self._wants_save = False
            await broadcast(record.replica.tell(SaveNow()) for record in self._records if record.replica is not None)

    async def help_peers(self, record: ReplicaRecord) -> None:
        """Send a held replica into every quorum that its peers need. Never returns."""
        while True:
            await self._changes.until(lambda: record.held and self._quorum_wanted())
            assert record.replica is not None
            record.enter_final_quorum()
            with contextlib.suppress(Exception):  # the replica is failing; its supervisor reports the cause
                await record.replica.tell(JoinQuorum())
            record.leave_final_quorum()
            await self._changes.until(lambda: not self._quorum_wanted(), within=ATTEND_AGAIN_SECONDS)

    def _quorum_wanted(self) -> bool:
        return self._align or any(each.attempt.asking and not each.held for each in self._records)

    async def reached(self) -> str | None:
        """Wait until all replicas are held or lost, and outside quorums. Returns how they differ, or None."""
        await self._wait_until_aligned()
        reports = [report for record in self._records for report in record.attempt.finished.values()]
        if ranks := _differing((each.rank, (each.outer_step, each.state)) for each in reports):
            states = {each.replica: (each.outer_step, each.state) for each in reports if each.rank == min(ranks)}
            return (
                f"the replicas' global parameters differ at the end, on rank {min(ranks)}{_describe_minority(states)}"
            )
        if ranks := _differing((each.rank, each.biases) for each in reports if each.biases):
            return f"the replicas' routing biases differ at the end, on rank {min(ranks)}"
        return None

    async def _wait_until_aligned(self) -> None:
        """Wait until all replicas are at the same outer step and outside quorums, or until aligning them times out."""
        in_time = True
        while in_time:
            await self._changes.until(self._all_held)
            if await self._changes.until(self._aligned, within=ATTEND_AGAIN_SECONDS):
                return
            # Either only some replicas committed the last outer step, and a quorum heals the rest, or some still wait
            # in a quorum that their peers have left, and all are needed to release them.
            self._align = True
            self._changes.notify()
            # A replica that fails now may take long to return, and then requests quorums itself.
            in_time = await self._changes.until(lambda: self._aligned() or not self._all_held(), within=ALIGN_SECONDS)
            self._align = False

    async def release(self) -> None:
        """Allow all replicas to exit."""
        held = [record.replica for record in self._records if record.replica is not None]
        await asyncio.gather(*(replica.tell(ExitPermission()) for replica in held), return_exceptions=True)

    def _all_held(self) -> bool:
        present = [record for record in self._records if record.present]
        return bool(present) and all(record.held for record in present)

    def _aligned(self) -> bool:
        outer_steps = set().union(*(record.outer_steps for record in self._records))
        return self._all_held() and len(outer_steps) == 1 and not any(each.in_final_quorum for each in self._records)


def _differing(states: Iterable[tuple[int, Hashable]]) -> list[int]:
    """Return the ranks that occur with more than one state."""
    return [rank for rank, count in Counter(rank for rank, _ in set(states)).items() if count > 1]


def _describe_minority(states: Mapping[int, Hashable]) -> str:
    """Name the replicas whose last checkpoint and model must not be used. Without a majority, that is all of them."""
    ((usual, count),) = Counter(states.values()).most_common(1)
    if 2 * count <= len(states):
        # The same command would load the first replica's checkpoint, and succeed.
        return ", and no majority shows which are right: resume from an earlier step, with checkpoint.load_step"
    others = [f"replica {replica}" for replica, state in states.items() if state != usual]
    return f", where the majority disagrees with {' and '.join(others)}"
