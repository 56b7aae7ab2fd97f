"""Data positions from which a replica can continue, in its own shard or in the shard of an absent peer."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Collection, Mapping
from typing import Any, TypeAlias

# Positions kept per shard and rank. A healing replica learns from its peers how many batches of a shard their state has
# seen. That count belongs to one of the reader's last outer steps, but not the very last if no peer committed it.
KEPT = 3

# Older positions kept per shard, one for each of its reader's last copies in host memory. If all replicas fail, the run
# returns to the newest copy, and without a position before it the others would read their shards from the start.
PINNED = 4

Positions: TypeAlias = dict[int, dict[int, dict[int, Any]]]
"""Shard -> rank -> batches drawn -> state of the rank's dataloader there."""

AWAY_STEPS = 50
"""Inner steps that a replica must miss before another takes over its shard. A shorter absence is not worth
building a dataloader."""
AWAY_OUTER_STEPS = 3
"""Outer steps that the replica must also have missed."""


class DataLedger:
    """Stores dataloader states by shard, rank and number of batches drawn.

    A position is a property of the shard. It stays valid even if the attempt that reported it fails.
    """

    def __init__(self) -> None:
        self._positions: Positions = {}
        self._readers: dict[int, int] = {}
        """Shard -> replica that read it last."""
        self._pinned: dict[int, deque[dict[int, tuple[int, Any]]]] = {}
        """Shard -> for each pin, rank -> (batches drawn, position)."""
        self._sent: dict[int, dict[int, tuple[int, Any]]] = {}
        """Shard -> rank -> the same for the last exchange that it has entered. Failed ones must not push out others."""
        self._saved: set[int] = set()
        """The shards that are still at their position in the checkpoint, which each replica's files have."""

    @classmethod
    def restored(cls, saved: Mapping[int, Mapping[int, Mapping[int, Mapping[int, Any]]]]) -> DataLedger:
        """Build a ledger from saved positions: reader -> rank -> shard -> batches drawn -> position."""
        entries = [
            (batches, reader, shard, rank, position)
            for reader, ranks in saved.items()
            for rank, shards in ranks.items()
            for shard, positions in shards.items()
            for batches, position in positions.items()
        ]
        ledger = cls()
        for batches, reader, shard, rank, position in sorted(entries, key=lambda entry: entry[:2]):
            ledger.record(shard, rank, batches, position, reader=reader)
        if len(saved) == 1:  # else some replicas' files lack positions
            ledger._saved = set(ledger._positions)
        return ledger

    def record(self, shard: int, rank: int, batches: int, position: Any, *, reader: int) -> None:
        """Record the position of a rank's dataloader."""
        self._readers[shard] = reader
        self._saved.discard(shard)
        positions = self._positions.setdefault(shard, {}).setdefault(rank, {})
        positions.pop(batches, None)
        positions[batches] = position
        for oldest in list(positions)[:-KEPT]:
            del positions[oldest]

    def note_sent(self, shard: int, rank: int, batches: int, position: Any, *, reader: int) -> None:
        """Record a position that an outer step is about to commit."""
        self._readers[shard] = reader
        self._sent.setdefault(shard, {})[rank] = batches, position

    def add(self, other: DataLedger) -> None:
        """Make the positions of another ledger the most recent ones, because the run returns to them."""
        for shard, ranks in other._positions.items():
            for rank, positions in ranks.items():
                for batches, position in positions.items():
                    self.record(shard, rank, batches, position, reader=other._readers[shard])
        self._saved = set(other._saved)

    def pin(self, replica: int) -> None:
        """Keep the oldest known positions of the shards that a replica reads, until PINNED newer pins replace them."""
        for shard in (shard for shard, reader in self._readers.items() if reader == replica):
            oldest = {rank: next(iter(positions.items())) for rank, positions in self._positions.get(shard, {}).items()}
            self._pinned.setdefault(shard, deque(maxlen=PINNED)).append(oldest)

    def drawn(self, shard: int) -> int:
        """Return the highest batch count recorded for a shard."""
        return max((count for positions in self._positions.get(shard, {}).values() for count in positions), default=0)

    def left_by(self, replica: int) -> Positions:
        """Return the positions of a replica's own shard and of the shards that it read last."""
        return self.of({replica, *(shard for shard, reader in self._readers.items() if reader == replica)})

    def for_launch(self, replica: int, running: Collection[int], *, loads: bool = False) -> Positions:
        """Return the positions of all shards that a replica may have to read while the ``running`` ones stay up.

        Args:
            loads: whether it loads the checkpoint. Sending its positions to all would cost the square of the replicas.
        """
        unread = {shard for shard, reader in self._readers.items() if reader not in running}
        return self.left_by(replica) | self.of(unread - self._saved if loads else unread)

    def of(self, shards: Collection[int]) -> Positions:
        """Return the positions of these shards, if any are known."""
        known: Positions = {}
        for shard in sorted(shards):
            for of_ranks in (*self._pinned.get(shard, ()), self._sent.get(shard, {})):
                for rank, (batches, position) in of_ranks.items():
                    known.setdefault(shard, {}).setdefault(rank, {})[batches] = position
            for rank, positions in self._positions.get(shard, {}).items():
                known.setdefault(shard, {}).setdefault(rank, {}).update(positions)
        return known


def of_rank(positions: Positions, rank: int) -> Mapping[int, dict[int, Any]]:
    """Return shard -> batches drawn -> state for one rank."""
    return {shard: ranks[rank] for shard, ranks in positions.items() if rank in ranks}


class KnownPositions:
    """Thread-safe store of one rank's dataloader positions in all shards."""

    def __init__(self, positions: Mapping[int, dict[int, Any]] | None = None) -> None:
        self._lock = threading.Lock()
        self._positions = dict(positions or {})

    def learn(self, positions: Mapping[int, dict[int, Any]]) -> None:
        """Replace the positions of the given shards: shard -> batches drawn -> state."""
        with self._lock:
            self._positions.update(positions)

    def of(self, shard: int) -> dict[int, Any]:
        """Return batches drawn -> state for a shard; empty if unknown."""
        with self._lock:
            return dict(self._positions.get(shard, {}))
