"""The contents of a copy: the parts of the state from which the replica itself can resume."""

from __future__ import annotations

import torch

from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.rank.tensors import has_finite_norm, local, sharded
from monarch_titan.snapshots.serialization import Snapshot


class CopyContents:
    """Captures the state of a rank between two steps."""

    def __init__(self, table: StateTable, sync: ReplicaSync, model_parts: list[torch.nn.Module]) -> None:
        self._table = table
        self._sync = sync
        self._model_parts = model_parts

    def is_healthy(self) -> bool:
        """Return whether this rank's parameters are finite and the replica is no outlier. All ranks call this."""
        parameters = [local(each) for model in self._model_parts for each in sharded(model).parameters()]
        return self._sync.is_healthy(for_copy=True) and has_finite_norm(parameters)

    def capture(self) -> Snapshot:
        """Return the state. It shares the tensors that stay unchanged until the next optimizer step."""
        return Snapshot(self._table.save(StateScope.OWN_COPY), self._sync.equal_tensors())

    def full_bytes(self, snapshot: Snapshot, *, at_outer_steps: bool) -> int:
        """Return the memory for two copies like this one, once the outer optimizer has its state.

        Args:
            at_outer_steps: whether the first copy of a window comes right after the outer step.
        """
        one = sum(tensor.nbytes for tensor in (*snapshot.tensors, *snapshot.equal.values()))
        return 2 * one + self._sync.copy_growth(at_outer_steps=at_outer_steps)
