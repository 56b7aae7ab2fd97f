"""Watches the parameters that no optimizer changes, which with LoRA are nearly the whole model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from monarch_titan.quorum.outliers.rule import USER_CHANGE
from monarch_titan.rank.state_parts import StatePart, StateScope, attribute
from monarch_titan.rank.tensors import largest_magnitude, quick_checksum

HAVE_CHANGED = "frozen parameters have changed in memory"


class _Summary(NamedTuple):
    checksum: int
    largest: float


class FrozenParameters:
    """Compares one rank's frozen parameters with those of the first step.

    Copies and peers pass the summary of the first step (checksum and largest value) on with the parameters. So
    corrupted parameters are still noticed after a recovery.

    Args:
        has_user_code: whether a change may be intended.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], *, has_user_code: bool) -> None:
        self.parameters = parameters
        self._has_user_code = has_user_code
        self._known: _Summary | None = None

    def parts(self) -> list[StatePart]:
        return [attribute("frozen_summary", StateScope.SHARED, self, "_known")]

    def note_step(self) -> None:
        """Take the summary in the first step, after a user's code has prepared the model."""
        if self._known is None:
            self._known = self._summary()

    @property
    def checksum(self) -> int:
        """That of the parameters when they were last intact."""
        return 0 if self._known is None else self._known.checksum

    def are_intact(self, *, user_may_change: bool = False) -> bool:
        """Return whether they are unchanged. A user's change is accepted unless their largest value has jumped."""
        if self._known is None or quick_checksum(self.parameters) == self._known.checksum:
            return True
        now = self._summary()
        is_intended = user_may_change and self._has_user_code and now.largest <= self._known.largest + USER_CHANGE
        if is_intended:
            self._known = now
        return is_intended

    def _summary(self) -> _Summary:
        return _Summary(quick_checksum(self.parameters), float(largest_magnitude(self.parameters)))
