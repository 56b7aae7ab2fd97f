"""Finds the parts of a callback's loaded state that its ``on_begin`` has erased, by comparing the state's values."""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Hashable, Iterator, Mapping
from typing import TypeAlias

import numpy
import torch

from monarch_titan.snapshots.snapshot import is_plain
from monarch_titan.training.tensors import local, quick_checksum

Values: TypeAlias = dict[str, Hashable]
"""Path -> a number, a text, or a checksum. Nothing in it changes with the state."""


MAX_DEPTH = 6
"""Objects may refer to each other, so their attributes are followed only this far."""


def values_of(state: object) -> Values:
    """Return the values in a state. What is None or empty has none, and an object of another kind only its path."""
    return dict(_values(state, ""))


def _values(value: object, path: str) -> Iterator[tuple[str, Hashable]]:
    match value:
        case None:
            return
        case torch.Tensor():
            yield from _of_tensor(local(value.detach()), path)
        case numpy.ndarray() | numpy.generic() if value.size == 1:
            yield from _values(value.item(), path)
        case numpy.ndarray():
            yield from _values(hash(value.tobytes()) if value.size else None, path)
        case torch.nn.Module():
            yield from _values(value.state_dict(), path)
        case Mapping():
            for key, item in value.items():
                yield from _values(item, f"{path}[{key!r}]")
        case list() | tuple() | deque():
            yield from _values(dict(enumerate(value)), path)
        case set() | frozenset():
            yield from _values(dict.fromkeys(value, True), path)
        case float() if math.isnan(value):  # it differs from itself
            yield path, "nan"
        case int() | float() | str() | bytes():
            yield path, value
        case _ if path.count("[") < MAX_DEPTH and (attributes := _attributes(value)):
            yield from _values(attributes, path)
        case _:
            yield path, None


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
        yield from _values(shard.item(), path)
    elif shard.numel():  # the checksum stays if the tensor moves to another device, or from bfloat16 to float32
        yield path, (shard.shape, quick_checksum([shard.float().contiguous()]))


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
