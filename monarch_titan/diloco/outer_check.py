"""Checks the outer optimizer's result before it reaches a pass, a peer or a checkpoint.

No copy of the old global parameters is kept. The local parameters serve as the fixed point: their distance from the
global ones can grow by at most the length of the step. A replica whose check fails ends before it uses the result.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from monarch_titan.quorum.outliers.rule import IMPOSSIBLE_CHANGE, OVERFLOW
from monarch_titan.quorum.replica_comparison import StateDamaged
from monarch_titan.rank.tensors import largest_distance, largest_magnitude

ROUNDING = 1.001


class OuterStepCheck:
    """Measures each piece of a fragment before and after the step of its optimizer.

    Args:
        largest_mean: a bound for the elements of the mean pseudo-gradient.
        is_sgd: False for a user's optimizer, whose arithmetic is unknown.
        has_edits: whether some parameters move by the whole mean, whatever the learning rate is.
    """

    def __init__(self, largest_mean: torch.Tensor, *, is_sgd: bool, has_edits: bool = False) -> None:
        self._largest_mean = largest_mean
        self._is_sgd = is_sgd
        self._has_edits = has_edits
        self._figures: list[torch.Tensor] = []

    def measure(self, pairs: Sequence[tuple[torch.Tensor, torch.Tensor]], moments: Sequence[torch.Tensor]) -> None:
        """Note a piece's shards with their global values, and its optimizer's state. Call it twice for each piece."""
        if any(shard.numel() for shard, _ in pairs):
            self._figures += largest_distance(pairs), largest_magnitude([*moments, self._largest_mean.new_zeros(1)])

    def verify(self, settings: Mapping[str, float]) -> None:
        """After the step, raise StateDamaged if the optimizer's arithmetic cannot have given this result."""
        if not self._figures:
            return
        measured = torch.stack([self._largest_mean, *self._figures]).nan_to_num(torch.inf, torch.inf)
        mean, *figures = measured.tolist()
        old_distance, old_moment, distance, moment = (max(figures[kind::4]) for kind in range(4))
        longest_step, moment_limit = self._limits(mean, old_moment, settings)
        # The nearest float32 to a moved weight is at most twice as far from the old weight.
        distance_limit = old_distance + 2 * max(longest_step, mean if self._has_edits else 0.0)
        for name, value, limit in (("an update", distance, distance_limit), ("a momentum", moment, moment_limit)):
            if value > ROUNDING * limit:
                raise StateDamaged(f"the outer optimizer has computed {name} of {value:.3g} (limit {limit:.3g})")

    def _limits(self, mean: float, old_moment: float, settings: Mapping[str, float]) -> tuple[float, float]:
        """Return the longest step of a weight, and the largest value in the optimizer's state."""
        if not self._is_sgd:
            return IMPOSSIBLE_CHANGE * max(1.0, mean), old_moment + OVERFLOW
        momentum = settings["momentum"]
        moment = momentum * old_moment + mean
        return settings["lr"] * max(moment, mean + momentum * moment), max(moment, old_moment)
