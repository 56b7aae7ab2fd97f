"""The size of a replica's step, by which its gradients or its update count in the mean of all replicas."""

from __future__ import annotations

import contextlib
from collections.abc import Generator

from monarch_titan.quorum.replica_sync import ReplicaSync, StepTokens
from monarch_titan.titan.base_adapter import BaseAdapter


class StepSize:
    """Follows the gradient accumulation, which a user's code may change between steps."""

    def __init__(self, adapter: BaseAdapter, sync: ReplicaSync) -> None:
        self._adapter = adapter
        self._sync = sync
        self._is_fixed = adapter.config.monarch.global_batch == "fixed" and sync.has_peers
        self._configured = adapter.gradient_accumulation_steps
        self._full_tokens = adapter.full_step_tokens()
        self._planned_share = adapter.config.torchtitan.start.step_share
        sync.note_share(self._planned_share)

    @contextlib.contextmanager
    def accumulating(self) -> Generator[None]:
        """Enclose the passes of a step. With a fixed global batch, they also cover a share of the absent replicas."""
        adapter = self._adapter
        configured = own = self._configured = adapter.gradient_accumulation_steps
        if self._is_fixed:
            own = share(configured * adapter.config.monarch.num_replicas, *self._sync.rank_and_size)
            adapter.gradient_accumulation_steps = own
            self._sync.note_share(self._planned_share * own / configured)
        try:
            yield
        finally:
            if adapter.gradient_accumulation_steps == own:  # or a user's step has set it for the next one
                adapter.gradient_accumulation_steps = configured

    def tokens(self) -> StepTokens:
        """Return the size of the step in progress."""
        if self._adapter.loss_tokens is not None:
            return StepTokens(self._adapter.loss_tokens, self._full_tokens)
        # Members accumulate different numbers of micro-batches, such as 3 and 2. With equal weights, a sample of the
        # second would count more.
        if self._is_fixed:
            return StepTokens(self._adapter.gradient_accumulation_steps, self._configured)
        return StepTokens(1, 1)


def share(micro_batches: int, rank: int, members: int) -> int:
    """Return one quorum member's share of a step's micro-batches, at least 1."""
    each, remainder = divmod(micro_batches, members)
    return each + 1 if rank < remainder else max(1, each)
