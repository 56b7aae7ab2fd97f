"""Agreement of a replica's ranks on a flag that reaches them at slightly different times.

An all-reduce would make the CPU wait for the GPU in every step. Instead, the first rank to finish a step decides for
all ranks, with one atomic operation on the replica's store.
"""

from __future__ import annotations

import torch.distributed as dist

KEPT_VOTES = 100
"""Number of recent votes that stay in the store. The collectives of training keep the ranks far fewer steps apart."""


class StepVote:
    """A sequence of decisions that are the same on all ranks that share ``store``."""

    def __init__(self, store: dist.Store, rank: int, name: str = "step_vote") -> None:
        self._store = store
        self._rank = rank
        self._name = name
        self._count = 0

    def is_decided(self) -> bool:
        """Return whether another rank has made the next decision."""
        return self._store.check([f"{self._name}/{self._count + 1}"])

    def decide(self, flag: bool) -> bool:
        """Return the flag of the first rank that made this call. All ranks must call it equally often."""
        self._count += 1
        if self._rank == 0 and self._count > KEPT_VOTES:
            self._store.delete_key(f"{self._name}/{self._count - KEPT_VOTES}")
        return self._store.compare_set(f"{self._name}/{self._count}", "", "yes" if flag else "no") == b"yes"
