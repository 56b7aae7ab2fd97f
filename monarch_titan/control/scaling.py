"""How many replicas there are to be: those that join, and those that leave."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from monarch_titan.control.events import Event, Scaled
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.requests import Refused
from monarch_titan.control.tasks import ConditionSignal


class Scaling:
    """Changes the number of replicas while a run goes on.

    Args:
        replicas_needed: how many must live of so many.
        log: takes every event, in order.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        replicas_needed: Callable[[int], int],
        changes: ConditionSignal,
        log: Callable[[Event], None],
    ) -> None:
        self._records, self._needed, self._changes, self._log = records, replicas_needed, changes, log

    def to(self, replicas: int, reason: str) -> str:
        """Have so many replicas from now on; says in a line what follows. Raises Refused.

        Those that join take the lowest numbers that are free and heal from the others. Those that leave are the ones
        with the highest numbers, after the outer step at hand. A replica that was given up is tried again.
        """
        needed, most = self._needed(replicas), len(self._records)
        if replicas < 1 or replicas < needed:
            raise Refused(
                f"the number of replicas must be at least {max(1, needed)} (monarch.min_replicas), got {replicas}."
            )
        if replicas > most:
            raise Refused(f"the number of replicas must be at most {most} (monarch.max_replicas), got {replicas}.")
        before = sum(record.wanted for record in self._records)
        if before == replicas and not any(record.lost for record in self._records[:replicas]):
            return f"it has {replicas} replicas"
        for record in self._records:
            wanted = record.replica_id < replicas
            if wanted and (record.lost or not record.wanted):
                record.lost, record.failures = False, 0
            if record.wanted and not wanted:
                record.committed.clear()
            record.wanted = wanted
        self._log(Scaled(from_replicas=before, to_replicas=replicas, reason=reason))
        for record in self._records:
            if not record.wanted and record.replica is None:
                record.joined = record.attempt.has_state = False  # also of one that was never launched
        self._changes.notify()
        return f"from {before} to {replicas} replicas"

    async def dismiss(self) -> None:
        """Let replicas go that are not wanted where they are, one at a time: each decision counts on those who stay.
        Never returns."""
        while True:
            await self._changes.until(lambda: self._dispensable() is not None)
            record = self._dispensable()
            assert record is not None
            record.attempt.dismissed, record.joined = True, record.joined and record.wanted
            self._changes.notify()

    def _dispensable(self) -> ReplicaRecord | None:
        """A replica that runs, is not wanted or has to move, and that nobody misses."""
        leaving = (each for each in self._records if each.replica is not None and not each.attempt.dismissed)
        unwanted = (each for each in leaving if not each.wanted or each.attempt.moves)
        return next((each for each in unwanted if self._done_without(each)), None)

    def _done_without(self, record: ReplicaRecord) -> bool:
        others = [peer for peer in self._records if peer.wanted and peer.sound and peer is not record]
        if not any(peer.attempt.has_state for peer in others):
            return False
        away = (peer.attempt.dismissed or not peer.attempt.has_state for peer in others if peer.present)
        if record.attempt.moves and any(away):
            return False  # the next one moves when this one is back
        # What it has trained belongs to the others once they have taken an outer step together, all of them.
        together = all(peer.outer_step >= record.outer_step for peer in others if peer.attempt.has_state)
        given = (
            len(record.committed) == record.ranks and together and record.stepped_since_commit
        ) or not record.attempt.has_state
        joined = [peer for peer in self._records if peer.joined and peer is not record]
        enough = sum(peer.sound for peer in joined) >= self._needed(len(joined))
        return (given and enough) or all(peer.held for peer in others)
