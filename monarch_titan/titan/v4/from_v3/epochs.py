"""The order of a Hugging Face dataset's later epochs, for a run that TorchTitan 0.3 has left in one of them.

0.3 shuffles each epoch after the first: a stream by files, and another dataset by rows. A later release keeps the
stored order, in which the rest of such an epoch would repeat some documents and skip others.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator
from typing import Any

import grain.python as grain
import numpy

from monarch_titan.titan.v4 import compat

SEED = 42
"""0.3 adds the epoch to it."""

EPOCH_BITS = 40
"""Grain's position is one index. Above these bits it has the epoch in which 0.3 stopped, and below the rows since."""


def index_in(epoch: int, row: int) -> int:
    """Return Grain's index for a position of 0.3 in a dataset that is no stream."""
    return (epoch << EPOCH_BITS) + row


class _RepeatedRows(grain.MapDataset):
    """A reader's rows without end, as TorchTitan repeats them, but in the order of 0.3 from a position of 0.3 on."""

    def __init__(self, rows: grain.MapDataset) -> None:
        self._repeated = rows.repeat()
        super().__init__(self._repeated)
        self._count = len(rows)

    def __len__(self) -> int:
        return len(self._repeated)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return self.slice(index)
        first_epoch, rows_since = divmod(index, 1 << EPOCH_BITS)
        if not first_epoch:
            return self._repeated[index]
        epochs_since, row = divmod(rows_since, self._count)
        return self._repeated[int(_order(first_epoch + epochs_since, self._count)[row])]


@functools.lru_cache(maxsize=4)
def _order(epoch: int, rows: int) -> numpy.ndarray:
    return numpy.random.default_rng(SEED + epoch).permutation(rows)


@dataclasses.dataclass(frozen=True, slots=True)
class _Stream:
    """A stream that takes its order of files from a position. ``datasets`` ignores a position of another epoch."""

    rows: Any

    def __iter__(self) -> Iterator[Any]:
        return iter(self.rows)

    def state_dict(self) -> dict[str, Any]:
        return self.rows.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.rows.set_epoch(state["epoch"])
        self.rows.load_state_dict(state)


def continue_shuffled_epochs() -> None:
    """Let the datasets that are built from now on, and not shuffled, continue such an epoch."""
    compat.wrap_unshuffled_datasets(repeated=_RepeatedRows, stream=_Stream)
