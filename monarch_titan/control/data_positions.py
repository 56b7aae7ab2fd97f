"""Positions in the data from which a replica can go on, in its own shard or in what another has left behind."""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping
from typing import Any, TypeAlias

# The peers that a replica heals from say how many batches of a shard their state has seen: as many as at one of the
# last outer steps of whoever read it, the very last excluded if it alone had committed that.
KEPT = 3

Positions: TypeAlias = dict[int, dict[int, dict[int, Any]]]
"""Shard -> rank -> batches drawn -> state of the rank's dataloader there."""


class DataLedger:
    """Keeps, for each rank of each shard, where its dataloader stood after some count of batches.

    That is a fact about the shard, whoever has read it, in whichever attempt and whatever became of that one.
    """

    def __init__(self) -> None:
        self._positions: Positions = {}
        self._readers: dict[int, int] = {}
        """Shard -> replica that has read it last."""

    @classmethod
    def restored(cls, saved: Mapping[int, Mapping[int, Mapping[int, Mapping[int, Any]]]]) -> DataLedger:
        """One that knows what readers have saved: reader -> rank -> shard -> batches drawn -> position."""
        found = [
            (batches, reader, shard, rank, position)
            for reader, ranks in saved.items()
            for rank, shards in ranks.items()
            for shard, positions in shards.items()
            for batches, position in positions.items()
        ]
        ledger = cls()
        for batches, reader, shard, rank, position in sorted(found, key=lambda known: known[:2]):
            ledger.record(shard, rank, batches, position, reader=reader)
        return ledger

    def record(self, shard: int, rank: int, batches: int, position: Any, *, reader: int) -> None:
        """Note where a rank's dataloader stands."""
        self._readers[shard] = reader
        positions = self._positions.setdefault(shard, {}).setdefault(rank, {})
        positions.pop(batches, None)
        positions[batches] = position
        for oldest in list(positions)[:-KEPT]:
            del positions[oldest]

    def drawn(self, shard: int) -> int:
        """Batches up to which anything is known of a shard."""
        return max((count for positions in self._positions.get(shard, {}).values() for count in positions), default=0)

    def left_by(self, replica: int) -> Positions:
        """Of its own shard, and of those that it has read last."""
        return self._of({replica, *(shard for shard, reader in self._readers.items() if reader == replica)})

    def for_launch(self, replica: int, running: Collection[int]) -> Positions:
        """Of all shards that a replica may come to read before anybody who reads them now is gone."""
        unread = {shard for shard, reader in self._readers.items() if reader not in running}
        return self.left_by(replica) | self._of(unread)

    def _of(self, shards: Collection[int]) -> Positions:
        return {
            shard: {rank: dict(positions) for rank, positions in self._positions[shard].items()}
            for shard in sorted(shards)
            if shard in self._positions
        }


def of_rank(positions: Positions, rank: int) -> Mapping[int, dict[int, Any]]:
    """Shard -> batches drawn -> state, of one rank."""
    return {shard: ranks[rank] for shard, ranks in positions.items() if rank in ranks}


class KnownPositions:
    """Where one rank's dataloaders stood, in any shard: what others tell on one thread is read on another."""

    def __init__(self, positions: Mapping[int, dict[int, Any]] | None = None) -> None:
        self._lock = threading.Lock()
        self._of = dict(positions or {})

    def learn(self, positions: Mapping[int, dict[int, Any]]) -> None:
        """Shard -> batches drawn -> state, in place of what was known of these shards."""
        with self._lock:
            self._of.update(positions)

    def of(self, shard: int) -> dict[int, Any]:
        """Batches drawn -> state; empty where nothing is known."""
        with self._lock:
            return dict(self._of.get(shard, {}))
