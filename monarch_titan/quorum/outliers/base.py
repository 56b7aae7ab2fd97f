"""The interface of the guard. ``quorum.outlier_guard`` implements it."""

from __future__ import annotations

import math

import torch

from monarch_titan.quorum.outliers.meter import StepLoss, WeightDrift
from monarch_titan.rank.data_position import CommittedBatches, DataPosition
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.state_parts import StatePart


class BaseGuard:
    """The guard of ``monarch.recovery.outliers = "off"``, which measures nothing and lets every window pass.

    All ranks of a replica call each method together. A ``drift`` is None where gradients are averaged.
    """

    size = 0
    """Number of float32 elements in the all-reduce buffer."""
    skips_data = False
    """Whether the batches of a dropped window count as read. Otherwise they are trained again."""
    largest_update = math.inf
    """``WindowStats.largest_update`` in the row that this replica wrote last, or infinity if it is not known."""
    drops_window = False
    """Whether the last attempt's sum must not be applied, although it commits."""

    def __init__(self, consumed: CommittedBatches) -> None:
        self._consumed = consumed

    def parts(self) -> list[StatePart]:
        """Return its parts of the state."""
        return []

    def note_step(self, loss: StepLoss, norm: torch.Tensor | None = None) -> None:
        """Note a step whose gradients are complete and not yet clipped. ``norm``: theirs, if it is known."""

    # Before a save, where the baseline is the only reference ----------------------------------------------------------

    def objection(self, drift: WeightDrift | None, shard: int) -> str:
        """Return the statistics that keep the state from being saved, as text. It is empty for a healthy state."""
        return ""

    def drop_if_wrong(self, drift: WeightDrift, shard: int) -> bool:
        """Before a save that cannot wait, return whether the caller has to go back to the global parameters.

        Raises StateDamaged if that would not repair the state.
        """
        return False

    def steps_before_spikes(self) -> list[int]:
        """Return the last healthy step before each spike whose loss has not returned. Any thread may ask."""
        return []

    # An attempt at an outer step, in the order of the calls ----------------------------------------------------------

    def write(
        self, section: torch.Tensor, drift: WeightDrift | None, position: DataPosition, *, contributes: bool
    ) -> None:
        """Write our row into ``section``: float32 zeros of shape (size,)."""

    def check(self, section: torch.Tensor) -> None:
        """Judge the summed ``section``, and keep the attempt from committing if a member has to be left out."""

    def after_failure(self) -> None:
        """After an attempt that did not commit, give up this replica's state if it is wrong, or may be wrong.

        A replica that has not trained may have healed from an outlier.

        Raises StateIsWrong if healing has not helped.
        """

    @property
    def skips_batches(self) -> bool:
        """Whether this replica is left out of this outer step, and its batches count as read."""
        return False

    def commit(self, counts: torch.Tensor, position: DataPosition) -> GlobalRequest:
        """Take a committed outer step into the data positions, and return its merged request."""
        return self._consumed.read(counts)
