"""Where in the data those are who run and yet take part in no outer steps, as one does that is cut off from the others.

Their peers are to read on in their shards, and they themselves to go on behind that when they are back.
"""

from __future__ import annotations

from collections.abc import Sequence

from monarch_titan.control.contracts import DataPositions
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.tasks import ConditionSignal, broadcast

BEHIND = 2
"""Outer steps. One that has just been taken is known of some and not yet of others."""


class AbsentShards:
    """Tells everybody of the shards of those who are absent, whenever more is known of them."""

    def __init__(self, records: Sequence[ReplicaRecord], ledger: DataLedger, changes: ConditionSignal) -> None:
        self._records, self._ledger, self._changes = records, ledger, changes
        self._told: dict[int, int] = {}
        """Replica -> batches of its shard that the others know of."""

    async def keep(self) -> None:
        """Never returns."""
        while True:
            await self._changes.until(lambda: bool(self._news()))
            for absent in self._news():
                self._told[absent] = self._ledger.drawn(absent)
                positions = self._ledger.left_by(absent)
                running = [record.replica for record in self._records if record.replica is not None]
                await broadcast(replica.tell(DataPositions(positions)) for replica in running)

    def _news(self) -> list[int]:
        newest = max(record.outer_step for record in self._records)
        return [
            record.replica_id
            for record in self._records
            if record.replica is not None
            and record.attempt.has_state
            and newest - record.outer_step >= BEHIND
            and self._ledger.drawn(record.replica_id) > self._told.get(record.replica_id, 0)
        ]
