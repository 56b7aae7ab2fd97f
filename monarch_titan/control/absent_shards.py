"""Data positions of replicas that run but miss outer steps, for example behind a network partition.

Their peers continue reading their shards. A replica that returns continues where its peers stopped.
"""

from __future__ import annotations

from collections.abc import Sequence

from monarch_titan.control.contracts import DataPositions
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.tasks import ConditionSignal, broadcast

ABSENT_LAG = 2
"""Outer steps that a replica must lag to count as absent. A lag of one is normal: reports arrive at different times."""


class AbsentShards:
    """Broadcasts the data positions of absent replicas whenever they advance."""

    def __init__(self, records: Sequence[ReplicaRecord], ledger: DataLedger, changes: ConditionSignal) -> None:
        self._records, self._ledger, self._changes = records, ledger, changes
        self._announced: dict[int, int] = {}
        """Replica -> batches drawn from its shard, as last broadcast."""

    async def keep(self) -> None:
        """Broadcast new positions. Never returns."""
        while True:
            await self._changes.until(lambda: bool(self._unannounced()))
            for absent in self._unannounced():
                self._announced[absent] = self._ledger.drawn(absent)
                positions = self._ledger.left_by(absent)
                running = [record.replica for record in self._records if record.replica is not None]
                await broadcast(replica.tell(DataPositions(positions)) for replica in running)

    def _unannounced(self) -> list[int]:
        newest = max(record.outer_step for record in self._records)
        return [
            record.replica_id
            for record in self._records
            if record.replica is not None
            and record.attempt.has_state
            and newest - record.outer_step >= ABSENT_LAG
            and self._ledger.drawn(record.replica_id) > self._announced.get(record.replica_id, 0)
        ]
