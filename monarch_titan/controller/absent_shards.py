"""Passes on the data positions of a shard that moves to another replica while its previous reader is still running.

A replica may miss outer steps, for example behind a network partition. Its peers then continue reading its shards, and
it continues where they stopped when it returns. With data that ends, a shard also passes to a replica without data.
"""

from __future__ import annotations

from collections.abc import Sequence

from monarch_titan.control.contracts import DataPositions
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.trainer_reports import ShardOpened
from monarch_titan.controller.replica_record import ReplicaRecord
from monarch_titan.runtime.tasks import ConditionSignal, broadcast

ABSENT_LAG = 2
"""Outer steps that a replica must lag to count as absent. A lag of one is normal: reports arrive at different times."""


class AbsentShards:
    """Broadcasts the data positions of absent replicas whenever they advance."""

    def __init__(self, records: Sequence[ReplicaRecord], ledger: DataLedger, changes: ConditionSignal) -> None:
        self._records = records
        self._ledger = ledger
        self._changes = changes
        self._announced: dict[int, int] = {}
        """Replica -> batches drawn from its shard, as last broadcast."""
        self._opened: list[ShardOpened] = []

    def note(self, report: ShardOpened) -> None:
        """Record that a replica needs the positions of a shard."""
        self._opened.append(report)
        self._changes.notify()

    async def keep(self) -> None:
        """Broadcast new positions. Never returns."""
        while True:
            await self._changes.until(lambda: bool(self._opened or self._unannounced()))
            opened = self._opened
            self._opened = []
            await broadcast(
                replica.tell(DataPositions(self._ledger.of([each.shard])))
                for each in opened
                if (replica := self._records[each.replica].replica) is not None
            )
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
            and self._ledger.drawn(record.replica_id) != self._announced.get(record.replica_id, 0)
        ]
