"""Takes a user's state back with a window whose edit of the weights is undone.

After ``if not self.pruned: ...``, the code would otherwise never make its edit again.
"""

from __future__ import annotations

import contextlib
import io
import pickle
from collections.abc import Collection, Mapping
from typing import Any

import torch

from monarch_titan.rank.state_parts import StatePart, StateScope, attribute
from monarch_titan.training.recovery.pickles import LARGE_BYTES


class WindowStart:
    """The small entries of some objects' ``state_dict`` at the last outer step. A mask or an average is not copied.

    Args:
        others: the entries that are not the user's.
    """

    def __init__(self, holders: Mapping[str, Any], others: Collection[str] = ()) -> None:
        self._holders = holders
        self._others = others
        self._entries: dict[str, Any] = {}

    def parts(self) -> list[StatePart]:
        return [attribute("window_start", StateScope.SHARED, self, "_entries")]

    def note(self) -> None:
        """Remember the entries as they are now."""
        self._entries = {name: self._small_part(each.state_dict()) for name, each in self._holders.items()}

    def restore(self) -> None:
        """Give each object those entries, and leave it the others."""
        for name, entries in self._entries.items():
            holder = self._holders[name]
            state = holder.state_dict()
            if entries != self._small_part(state):
                holder.load_state_dict(_merged(entries, state))

    def _small_part(self, state: object) -> Any:
        if not isinstance(state, dict):
            return _pickled(state)
        return {key: None if key in self._others else _pickled(value) for key, value in state.items()}


def _pickled(value: object) -> bytes | dict[Any, Any] | None:
    """Return a small value's pickle, the same for each item of a large dictionary, and None for other large values."""
    with contextlib.suppress(pickle.PicklingError):
        _SmallPickler(file := io.BytesIO()).dump(value)
        return file.getvalue()
    return {key: _pickled(item) for key, item in value.items()} if isinstance(value, dict) else None


def _merged(then: Any, now: Any) -> Any:
    if isinstance(then, bytes):
        return pickle.loads(then)
    if isinstance(then, dict) and isinstance(now, dict):
        return {key: _merged(each, now.get(key)) for key, each in then.items() if each is not None or key in now}
    return now


class _SmallPickler(pickle.Pickler):
    def persistent_id(self, obj: Any) -> None:
        if isinstance(obj, torch.Tensor) and (type(obj) is not torch.Tensor or obj.nbytes >= LARGE_BYTES):
            raise pickle.PicklingError
