"""One attempt at an exchange, of pseudo-gradients or of gradients. Its checks have one order:

1. Each member has the sum, and it matches what they have sent (``quorum.buffer``).
2. No member is an outlier (``quorum.outlier_guard``).
3. The members' shared state is equal (``quorum.replica_comparison``). This follows the guard, because the fingerprints
   of two replicas cannot tell which one has wrong weights.
4. With ``same_step``, all members have ended their window at the same step.
5. All ranks of the replica vote.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

import torch

from monarch_titan.control.events import OTHER_STEPS
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.outliers.base import BaseGuard
from monarch_titan.quorum.outliers.meter import WeightDrift
from monarch_titan.quorum.replica_comparison import ReplicaComparison, SharedState
from monarch_titan.rank.data_position import CommittedBatches, DataPosition
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.missed_steps import MemberWork, WindowWork


class AttemptOutcome(Enum):
    """The end of an attempt."""

    COMMITTED = auto()
    """All members apply the sum."""
    RETRY = auto()
    """Nothing has changed. The members try again in the next quorum."""
    DROPPED = auto()
    """It counts as an outer step, but no member applies the sum, and all give up their window."""


class SumAttempt:
    """The rows that a rank sends with its values, and the decision on their sum. All ranks build it together.

    Args:
        position: the end of this rank's batches in the values.
        same_step: whether a member that has ended its window earlier than another must train the steps between.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        consumed: CommittedBatches,
        guard: BaseGuard,
        *,
        position: DataPosition,
        request: GlobalRequest,
        contributes: bool,
        work: MemberWork,
        same_step: bool = False,
    ) -> None:
        self._consumed = consumed
        self._ended_shards = sum(consumed.ended)
        self.same_step = same_step
        self.steps_to_train = 0
        """After a RETRY, the steps by which this member has to catch up first."""
        self._manager = manager
        self._guard = guard
        self._comparison = ReplicaComparison(manager, consumed)
        self.position = position
        self.request = request
        self.work = work
        self.contributes = contributes
        self.agreed = GlobalRequest()
        """The merged request of all members, unless the outcome is RETRY."""
        sizes = {"counts": consumed.size, "fingerprints": self._comparison.size, "stats": guard.size}
        sizes["work"] = len(work) * len(consumed.counts)
        self._rows = {name: torch.zeros(size, dtype=torch.float32, device="cpu") for name, size in sizes.items()}
        consumed.write(self._rows["counts"], position.shard, position.drawn, position.ended, request)
        self._rows["work"].view(-1, len(work))[consumed.replica] = torch.tensor(work, device="cpu")

    def note_state(self, state: SharedState, drift: WeightDrift | None = None) -> None:
        """Complete the rows, before the sum. ``drift``: that of the weights, if they have global values."""
        self._comparison.write(self._rows["fingerprints"], state)
        self._guard.write(self._rows["stats"], drift, self.position, contributes=self.contributes)

    def use(self, buffer: SumBuffer, numel: int, terms: Mapping[str, torch.Tensor], **rows: torch.Tensor) -> None:
        """Lay out the buffer for ``numel`` values and any further rows. The caller fills in the values, and sums it."""
        buffer.lay_out(numel, terms, self._rows | rows)
        self.buffer = buffer

    def decide(self) -> AttemptOutcome:
        """Check the summed buffer and vote. Unless the outcome is RETRY, update the data positions."""
        self._guard.check(self.buffer["stats"])
        self._comparison.check(self.buffer["fingerprints"])
        cuts = self._steps_cut()
        if len(cuts) > 1:
            self._manager.refuse(OTHER_STEPS)
        if not self._manager.should_commit():
            self._guard.after_failure()
            if self.same_step and self._manager.on_all_ranks(len(cuts) > 1):
                self.steps_to_train = self.request.steps_cut - min(cuts)
            return AttemptOutcome.RETRY
        self.agreed = self._guard.commit(self.buffer["counts"], self.position)
        if self._guard.drops_window:
            return AttemptOutcome.DROPPED
        self.buffer.commit()
        return AttemptOutcome.COMMITTED

    def window(self, outcome: AttemptOutcome) -> WindowWork:
        """Return the work of all members, once the attempt has committed."""
        rows = [MemberWork(*row) for row in self.buffer["work"].view(-1, len(self.work)).tolist()]
        return WindowWork.of(
            rows,
            self._consumed.readers_with_data(),
            is_dropped=outcome is AttemptOutcome.DROPPED,
            ends_shard=sum(self._consumed.ended) > self._ended_shards,
        )

    def _steps_cut(self) -> set[int]:
        """Return the members' values of ``steps_cut`` if they have to be equal."""
        if not (self.same_step and self._manager.exchanged()):
            return set()
        return {request.steps_cut for request in self._consumed.requests(self.buffer["counts"])}
