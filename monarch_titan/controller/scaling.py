"""Adds replicas to a running job and removes them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from monarch_titan.control.events import Event, Scaled
from monarch_titan.control.folder.requests import RequestRefused
from monarch_titan.controller.replica_record import LeaveReason, ReplicaRecord
from monarch_titan.runtime.tasks import ConditionSignal


class ReplicaScaler:
    """Changes the number of replicas during a run.

    Args:
        replicas_needed: maps a number of replicas to the minimum that must be alive.
        log: receives every event, in order.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        replicas_needed: Callable[[int], int],
        changes: ConditionSignal,
        log: Callable[[Event], None],
    ) -> None:
        self._records = records
        self._needed = replicas_needed
        self._changes = changes
        self._log = log

    def to(self, replicas: int, reason: str) -> str:
        """Set the number of replicas. Returns one line for the user. Raises RequestRefused.

        New replicas take the lowest free numbers and heal from their peers. When scaling down, the highest numbers
        leave after the current outer step. A replica that was given up is retried.
        """
        needed = self._needed(replicas)
        maximum = len(self._records)
        if replicas < 1 or replicas < needed:
            raise RequestRefused(
                f"the number of replicas must be at least {max(1, needed)} (monarch.min_replicas), got {replicas}."
            )
        if replicas > maximum:
            raise RequestRefused(
                f"the number of replicas must be at most {maximum} (monarch.max_replicas), got {replicas}."
            )
        if not any(each.has_state and (each.replica_id < replicas or each.replica) for each in self._records):
            raise RequestRefused(
                "the replicas that have the training state are restarting; scale again when they train."
            )
        before = sum(record.wanted for record in self._records)
        if before == replicas and not any(record.lost for record in self._records[:replicas]):
            return f"it has {replicas} replicas"
        for record in self._records[:replicas]:
            record.admit()
        for record in self._records[replicas:]:
            record.remove()
        self._log(Scaled(from_replicas=before, to_replicas=replicas, reason=reason))
        return f"from {before} to {replicas} replicas"

    async def dismiss(self) -> None:
        """Dismiss unwanted or moving replicas one by one: each decision relies on the rest staying. Never returns."""
        while True:
            await self._changes.until(lambda: self._dispensable() is not None)
            record = self._dispensable()
            assert record is not None
            record.dismiss()

    def _dispensable(self) -> ReplicaRecord | None:
        """Return a running replica that is unwanted or must move, and can leave safely."""
        running = (each for each in self._records if each.replica is not None and not each.attempt.dismissed)
        return next((each for each in running if each.wants_to_leave and self._can_leave(each)), None)

    def _can_leave(self, record: ReplicaRecord) -> bool:
        others = [peer for peer in self._records if peer.wanted and peer.healthy and peer is not record]
        if not any(peer.attempt.has_state for peer in others):
            return False
        away = (peer.attempt.dismissed or not peer.attempt.has_state for peer in others if peer.present)
        if record.attempt.leaving is not None and any(away):
            return False  # replicas move one at a time
        if (
            record.attempt.leaving is LeaveReason.SLOW
            and record.wanted
            and any(peer.attempt.finished for peer in others)
        ):
            return False
        # Its updates are safe once all peers have committed an outer step with it.
        peers_caught_up = all(peer.outer_step >= record.outer_step for peer in others if peer.attempt.has_state)
        done = (record.handed_over and peers_caught_up and not record.attempt.saving) or not record.attempt.has_state
        joined = [peer for peer in self._records if peer.joined and peer is not record]
        enough = sum(peer.healthy for peer in joined) >= self._needed(len(joined))
        return (done and enough) or all(peer.held for peer in others)
