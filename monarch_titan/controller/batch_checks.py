"""Compares fingerprints of batches: shards must differ, and a shard must repeat itself after a recovery."""

from __future__ import annotations

from collections import defaultdict

from monarch_titan.control.trainer_reports import FIRST_BATCHES, BatchRead

SURE = 3
"""The different batches that two shards must have in common. Constant data for a test has only one."""

NEWEST = 1000
"""The newest batches of each shard, which a recovery may read again."""


class BatchChecks:
    """The batches of one start."""

    def __init__(self) -> None:
        self._first: defaultdict[int, dict[int, int]] = defaultdict(dict)
        """Shard -> number of the batch -> its fingerprint."""
        self._newest: defaultdict[int, dict[int, int]] = defaultdict(dict)
        self._readers: dict[int, tuple[int, int]] = {}
        """Shard -> the replica and the attempt that have last read it."""

    def misplacement(self, batch: BatchRead) -> str:
        """Record a batch, and return a line if a recovery has not returned to it."""
        is_misplaced = batch.is_users and self._is_misplaced(batch)
        self._readers[batch.shard] = batch.replica, batch.attempt
        newest = self._newest[batch.shard]
        newest[batch.number] = batch.fingerprint
        if len(newest) > NEWEST:
            del newest[next(iter(newest))]
        if is_misplaced:
            return (
                f"{batch.loader} gives other batches after a recovery than before. Unless it draws at random, samples "
                "are repeated or lost: load_state_dict must return to the batch after the last one that was handed out"
            )
        return ""

    def duplication(self, batch: BatchRead) -> str:
        """Record a batch, and return a line once it is sure that two shards have the same data."""
        if len(first := self._first[batch.shard]) >= FIRST_BATCHES:
            return ""
        first[batch.number] = batch.fingerprint
        others = (each for shard, each in self._first.items() if shard != batch.shard)
        if all(len({found for _, found in first.items() & each.items()}) < SURE for each in others):
            return ""
        return (
            f"{batch.loader} gives several replicas the same batches: divide the data by the dataloader's arguments "
            "dp_rank and dp_world_size, because torch.distributed sees only one replica"
        )

    @property
    def has_work(self) -> bool:
        """Whether this start has trained more than its first steps, as when a replica is added to it."""
        return any(len(each) > 2 * FIRST_BATCHES for each in self._newest.values())

    def _is_misplaced(self, batch: BatchRead) -> bool:
        if (known := self._newest[batch.shard].get(batch.number)) is not None:
            return known != batch.fingerprint
        # No replica has read this far. A new reader must not begin again, unless the data is known to repeat.
        first = list(self._first[batch.shard].items())[:1]
        if not first or self._readers[batch.shard] == (batch.replica, batch.attempt):
            return False
        ((number, fingerprint),) = first
        repeats = any(each == fingerprint for other, each in self._newest[batch.shard].items() if other != number)
        return batch.fingerprint == fingerprint and batch.number != number and not repeats
