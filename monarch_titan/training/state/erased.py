"""Finds the parts of a callback's loaded state that its ``on_begin`` has erased, by comparing the state's values."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import TypeAlias

import numpy
import torch

from monarch_titan.snapshots.snapshot import is_plain
from monarch_titan.training.tensors import local, quick_checksum

Values: TypeAlias = dict[str, Hashable]
"""Path -> a number, a text, or a checksum. Nothing in it changes with the state."""

MAX_DEPTH = 8
MAX_ITEMS = 100
MAX_ELEMENTS = 2**20
"""Peers may wait for a restart, so only the first levels, items and elements of a large state are compared."""


def values_of(state: object) -> Values:
    """Return the values in a state. What is None or empty has none, and an object of another kind only its path."""
    return dict(_values(state, "", 0, {}))


def _values(value: object, path: str, depth: int, visited: dict[int, object]) -> Iterator[tuple[str, Hashable]]:
    """Containers may refer to each other, so ``visited`` has those so far. It keeps them alive, so no id recurs."""
    match value:
        case None:
            return
        case torch.Tensor():
            yield from _of_tensor(local(value.detach()), path)
        case numpy.ndarray() | numpy.generic() if value.size == 1:
            yield from _values(value.item(), path, depth, visited)
        case numpy.ndarray():
            if value.size:
                yield path, hash(value.flat[:MAX_ELEMENTS].tobytes())
        case set() | frozenset():
            if value:  # a new member may change the order of the others, so the first ones tell nothing
                yield path, "a set"
        case float() if math.isnan(value):  # it differs from itself
            yield path, "nan"
        case int() | float() | str() | bytes():
            yield path, value
        case _ if id(value) in visited:
            return
        case _ if depth < MAX_DEPTH and (items := _items(value)) is not None:
            visited[id(value)] = value
            for key, item in itertools.islice(items, MAX_ITEMS):
                yield from _values(item, f"{path}[{key!r}]", depth + 1, visited)
        case _:
            yield path, None


def _items(value: object) -> Iterable[tuple[object, object]] | None:
    """Return the keys and the items of a container or of an object with attributes, and else None."""
    match value:
        case torch.nn.Module():
            return value.state_dict().items()
        case Mapping():
            return value.items()
        case list() | tuple() | deque():
            return enumerate(value)
    return _attributes(value).items() or None


def _attributes(value: object) -> dict[str, object]:
    if callable(value):  # a class or a function is no state
        return {}
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    return dict(getattr(value, "__dict__", {}))


def _of_tensor(shard: torch.Tensor, path: str) -> Iterator[tuple[str, Hashable]]:
    if not is_plain(shard) or shard.is_meta or shard.is_complex():
        yield path, None
    elif shard.numel() == 1:
        yield from _values(shard.item(), path, 0, {})
    elif shard.numel():  # the checksum stays if the tensor moves to another device, or from bfloat16 to float32
        yield path, (shard.shape, quick_checksum([shard.flatten()[:MAX_ELEMENTS].float()]))


def erased(loaded: Values, before: Values, after: Values) -> list[str]:
    """Return the paths of the loaded values that were there before ``on_begin``, and are gone after it.

    A count that has grown by 1, as of the starts, is not gone.
    """
    paths = []
    for path, value in loaded.items():
        is_count = isinstance(value, int | float) and not isinstance(value, bool)
        kept = (value, value + 1) if is_count else (value,)
        if before.get(path, ...) == value and after.get(path, ...) not in kept:
            paths.append(path)
    return paths
