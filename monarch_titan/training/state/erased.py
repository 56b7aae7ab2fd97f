"""Finds the parts of a callback's loaded state that its ``on_begin`` has erased, by comparing the state's values."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Hashable, Iterator, Mapping
from typing import TypeAlias

import numpy
import torch

from monarch_titan.snapshots.snapshot import is_plain
from monarch_titan.training.tensors import local, quick_checksum

Values: TypeAlias = dict[str, Hashable]
"""Path -> a number, a text, or a checksum. Nothing in it changes with the state."""


def values_of(state: object) -> Values:
    """Return the values in a state. What is None or empty has none, and an object of another kind only its path."""
    return dict(_values(state, ""))


def _values(value: object, path: str) -> Iterator[tuple[str, Hashable]]:
    match value:
        case None:
            return
        case torch.Tensor():
            yield from _of_tensor(local(value.detach()), path)
        case numpy.ndarray():
            if value.size:
                yield path, hash(value.tobytes())
        case torch.nn.Module():
            yield from _values(value.state_dict(), path)
        case Mapping():
            for key, item in value.items():
                yield from _values(item, f"{path}[{key!r}]")
        case list() | tuple() | deque():
            yield from _values(dict(enumerate(value)), path)
        case set() | frozenset():
            yield from _values(dict.fromkeys(value, True), path)
        case int() | str() | bytes():
            yield path, value
        case float() | numpy.number():
            yield path, repr(float(value))  # NaN equals itself this way
        case _ if dataclasses.is_dataclass(value):
            yield from _values({each.name: getattr(value, each.name) for each in dataclasses.fields(value)}, path)
        case _:
            yield path, None


def _of_tensor(shard: torch.Tensor, path: str) -> Iterator[tuple[str, Hashable]]:
    if not is_plain(shard):
        yield path, None
    elif shard.numel():  # the checksum stays if the tensor moves to another device, or from bfloat16 to float32
        yield path, (shard.shape, quick_checksum([shard.float().contiguous()]))


def erased(loaded: Values, after: Values, again: Values) -> list[str]:
    """Return the paths of the loaded values that are gone. A count that has grown by 1, as of the starts, is not.

    Args:
        again: a second reading like ``after``. A value that differs between them, such as the time, shows nothing.
    """
    paths = []
    for path, value in loaded.items():
        kept = (value, value + 1) if type(value) is int else (value,)
        if path not in after or (after[path] not in kept and after[path] == again.get(path)):
            paths.append(path)
    return paths
