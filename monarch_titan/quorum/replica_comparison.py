"""The comparison of the replicas within each exchange, so that they cannot differ unnoticed.

Each member writes its fingerprint into its own row of the summed buffer, where the others put zeros. All members thus
read all fingerprints before they vote. If these differ, the attempt does not commit, and the controller restarts the
replicas that are wrong.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch
import xxhash

from monarch_titan.control.fingerprint import StateFingerprint, difference

if TYPE_CHECKING:
    from monarch_titan.quorum.manager import ReplicaManager
    from monarch_titan.rank.data_position import CommittedBatches

BASE = 2**24
"""A float32 holds smaller integers exactly."""

COLUMNS = 8
"""Columns of a row: attempt + 1 (0 if absent), two each for step and checksum, then lineage, settings and flags."""


HAS_CHANGED = "the global parameters or the outer optimizer have changed in memory"


class StateDamaged(RuntimeError):
    """A check has found wrong numbers in this replica's state. It restarts from a peer, a copy or a checkpoint."""


class StateChanged(StateDamaged):
    """The state no longer matches the checksums of its last outer step."""

    def __init__(self, message: str = HAS_CHANGED) -> None:
        super().__init__(message)


class SharedState(NamedTuple):
    """The values that a synchronisation method puts into a ``StateFingerprint``."""

    step: int
    checksum: int
    settings: object = None
    """Is compared by its repr."""
    changed: bool = False


def _hash(value: object) -> int:
    return xxhash.xxh3_64_intdigest(repr(value).encode()) % BASE


class ReplicaComparison:
    """Writes and checks the fingerprints of one rank's exchanges. ``consumed`` provides the replica and its lineage."""

    def __init__(self, manager: ReplicaManager, consumed: CommittedBatches) -> None:
        self._manager = manager
        self._consumed = consumed
        self.size = COLUMNS * len(consumed.counts)
        """Number of float32 elements in the all-reduce buffer."""

    def write(self, section: torch.Tensor, state: SharedState) -> None:
        """Write our fingerprint into ``section``: float32 zeros of shape (size,)."""
        row = [
            self._manager.attempt + 1,
            *divmod(state.step, BASE),
            *divmod(state.checksum % BASE**2, BASE),
            _hash(self._consumed.lineage),
            _hash(state.settings),
            state.changed + 2 * self._manager.healed,
        ]
        section.view(-1, COLUMNS)[self._consumed.replica] = torch.tensor(row, dtype=torch.float32)

    def check(self, section: torch.Tensor) -> None:
        """Keep the attempt from committing if the fingerprints in the summed ``section`` differ.

        Raises StateChanged if no member has kept its state since the last outer step.
        """
        if not self._manager.exchanged():
            return
        rows = section.view(-1, COLUMNS).long().tolist()
        members = {replica: _read(row) for replica, row in enumerate(rows) if row[0]}
        if all(member.changed for member in members.values()):
            raise StateChanged
        if difference(members):
            self._manager.reject(members)


def _read(row: list[int]) -> StateFingerprint:
    attempt, step_high, step_low, checksum_high, checksum_low, lineage, settings, flags = row
    return StateFingerprint(
        attempt=attempt - 1,
        step=step_high * BASE + step_low,
        lineage=lineage,
        settings=settings,
        checksum=checksum_high * BASE + checksum_low,
        changed=bool(flags & 1),
        healed=bool(flags & 2),
    )
