"""Replaces a replica that stays slow by a spare. In a run without spares, one is started on other hosts for that."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from monarch_titan.control.events import Event, ReplicaReplaced
from monarch_titan.controller.replica_record import LeaveReason, ReplicaRecord
from monarch_titan.controller.spares import SparePool
from monarch_titan.runtime.tasks import ConditionSignal, cancel

SLOW_WINDOWS = 5
"""Windows in a row in which a replica must be slow, see ``controller.stragglers``."""


PROBATION_WINDOWS = 100
"""Windows of the usual speed between two replacements of a replica. If its successor is soon slow too, its hosts are
not the cause, and excluding more of them would not help."""

SPARE_STARTS = 3
"""Spares that are started for one slow replica. They may fail, or take the place of a replica that has failed."""


class StragglerReplacement:
    """Replaces one replica at a time.

    Args:
        starts_spare: whether the run has no spares, and its scheduler may have other hosts.
        ending: returns whether the run is about to end.
        log: receives every event, in order.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        spares: SparePool,
        changes: ConditionSignal,
        *,
        starts_spare: bool,
        ending: Callable[[], bool],
        log: Callable[[Event], None],
    ) -> None:
        self._records = records
        self._spares = spares
        self._changes = changes
        self._starts_spare = starts_spare
        self._ending = ending
        self._log = log

    def _stays_slow(self, record: ReplicaRecord) -> bool:
        moves_anyway = record.attempt.leaving is LeaveReason.TIME_LIMIT
        slow = record.attempt.slow_windows >= SLOW_WINDOWS and not (record.probation or moves_anyway)
        return slow and record.wanted and not record.attempt.finished and not self._ending()

    async def replace_slow_replicas(self) -> None:
        """Replace the slowest of those that stay slow, again and again. Never returns."""
        while True:
            await self._changes.until(lambda: any(map(self._stays_slow, self._records)))
            record = min(filter(self._stays_slow, self._records), key=lambda each: each.attempt.speed)
            started = [asyncio.create_task(self._start_spare(record))] if self._starts_spare else []
            try:
                await self._replace(record)
            finally:
                await cancel(*started)

    async def _start_spare(self, record: ReplicaRecord) -> None:
        attempt = record.attempt
        for _ in range(SPARE_STARTS):
            failure = await self._spares.start_once(0)
            if attempt.dismissed or (failure is not None and failure.hopeless):
                break
        record.start_probation(PROBATION_WINDOWS)

    async def _replace(self, record: ReplicaRecord) -> None:
        """Let the replica train until a spare is ready, and leave after an outer step. Return once it is back."""
        attempt = record.attempt
        await self._changes.until(lambda: self._spares.any_ready or not self._stays_slow(record))
        if not self._stays_slow(record):
            return
        record.leave(LeaveReason.SLOW)
        gone = lambda: attempt.dismissed or record.attempt is not attempt  # noqa: E731
        await self._changes.until(lambda: gone() or not (self._spares.any_ready and self._stays_slow(record)))
        if not attempt.dismissed:
            record.cancel_leave(LeaveReason.SLOW)
            return
        record.start_probation(PROBATION_WINDOWS)
        self._log(
            ReplicaReplaced(replica=record.replica_id, speed=round(attempt.speed, 4), windows=attempt.slow_windows)
        )
        await self._changes.until(
            lambda: record.attempt is not attempt and (record.replica is not None or not record.present)
        )
