"""Loads a callback's state again if its ``on_begin`` has erased a part of it, which the state's values show.

Loading always would undo an ``on_begin`` that moves the tensors to the GPU, or counts the starts.
"""

from __future__ import annotations

import contextlib
import dataclasses
import dis
import itertools
import math
from collections import deque
from collections.abc import Callable, Collection, Generator, Hashable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias

import numpy
import torch
import xxhash

from monarch_titan.installation.stock import code_in, is_stock
from monarch_titan.rank.tensors import local, quick_checksum
from monarch_titan.snapshots.serialization import is_plain

Values: TypeAlias = dict[str, Hashable]
"""Path -> a number, a text, or a checksum. Nothing in it changes with the state."""

MAX_DEPTH = 8
MAX_ITEMS = 100
"""Peers may wait for a restart, so only the first levels and items of a large state are compared."""


class _Elements(NamedTuple):
    """The value of a tensor with several elements."""

    shape: tuple[int, ...]
    checksum: int
    is_constant: bool


class LoadedState:
    """Loads a state into a callback whose ``on_begin`` has not run yet.

    Args:
        read: returns that state anew. The callback may keep the objects that it gets, and change them.
    """

    def __init__(self, callback: Any, state: Any, read: Callable[[], Any]) -> None:
        self._callback = callback
        self.read = read
        containers = {name: each.copy() for name, each in vars(callback).items() if type(each) in (list, dict, set)}
        try:
            callback.load_state_dict(state)
            self._is_loaded = True
        except Exception:  # noqa: BLE001 (it may copy into a tensor that on_begin creates; the second try raises)
            self._is_loaded = False
            vars(callback).update(containers)  # or the second try would extend a list again

    @contextlib.contextmanager
    def kept(self) -> Generator[None]:
        """Enclose ``on_begin``."""
        callback = self._callback
        before = self._values() if self._is_loaded else {}
        overwritten = {name: vars(callback)[name] for name in _overwritten(type(callback)) & vars(callback).keys()}
        updated = {name: values_of(vars(callback)[name]) for name in _updated(type(callback)) & vars(callback).keys()}
        yield
        state = self.read()
        if not self._is_loaded:
            callback.load_state_dict(state)
            return
        vars(callback).update(overwritten)
        updates = {
            (value, values_of(getattr(callback, name, None)).get(path))
            for name, values in updated.items()
            for path, value in values.items()
        }
        if lost := erased(values_of(state), before, self._values(), updates):
            self._load_again(state, lost)

    def _load_again(self, state: Any, lost: list[str]) -> None:
        """Load the entries with these paths. The others stay as ``on_begin`` has left them."""
        callback = self._callback
        if isinstance(state, dict):
            intact = (key for key in state if not any(path.startswith(f"[{key!r}]") for path in lost))
            with contextlib.suppress(Exception):  # as in _values
                now = callback.state_dict()
                state |= {key: now[key] for key in intact if key in now}
        attributes = {name: value for name, value in vars(callback).items() if name != "trainer"}
        callback.load_state_dict(state)
        # state_dict may return a tensor's copy on the CPU, which has just replaced the one that on_begin has moved.
        for name, value in attributes.items():
            loaded = vars(callback).get(name, value)
            if loaded is not value and hash_of_tensors(value) and values_of(value) == values_of(loaded):
                setattr(callback, name, value)

    def _values(self) -> Values:
        try:
            return values_of(self._callback.state_dict())
        except Exception:  # noqa: BLE001 (it may return an attribute that only on_begin or a step creates)
            return {}


def _overwritten(kind: type) -> set[str]:
    """Return the attributes that ``load_state_dict`` sets, and that ``on_begin`` then sets without reading them.

    The values would not show that: a ``left = 1`` after a loaded 0 looks like a count of the starts.
    """

    def attributes(method: str, operation: str) -> set[str]:
        return {each.argval for each in _instructions(kind, method) if each.opname.startswith(operation)}

    blind = attributes("on_begin", "STORE_ATTR") - attributes("on_begin", "LOAD_")
    return blind & attributes("load_state_dict", "STORE_ATTR")


def _updated(kind: type) -> set[str]:
    """Return the attributes that ``on_begin`` computes from their own values, as in ``self.rate *= 0.5``."""
    updated = set()
    reset = set()
    for _, grouped in itertools.groupby(_instructions(kind, "on_begin"), lambda each: each.positions[0]):
        line = list(grouped)
        read = {each.argval for each in line if each.opname == "LOAD_ATTR"}
        stored = {each.argval for each in line if each.opname == "STORE_ATTR"}
        containers = read if any(each.opname == "STORE_SUBSCR" for each in line) else set()
        operators = [each.argrepr for each in line if each.opname == "BINARY_OP"]
        own = read & stored if operators else set()
        own |= containers if any(each.endswith("=") for each in operators) else set()
        updated |= own
        reset |= (stored | containers) - own  # ``self.seen = 0``, and then a method with ``self.seen += 1``
    return updated - reset


def _instructions(kind: type, method: str) -> Iterator[Any]:
    """Yield the bytecode of a user's method, and of the methods that it calls."""
    methods = code_in(*(each for each in kind.__mro__ if not is_stock(each)))
    names = [method]
    for name in names:  # the list grows
        for code in (each for each in methods if name in each.co_qualname.split(".")):
            yield from dis.get_instructions(code)
            names += (each for each in code.co_names if each not in names and callable(getattr(kind, each, None)))


def hash_of_tensors(state: object) -> int:
    """Return a hash of a state's tensors, or 0. A single number, or a tensor that was never filled, does not count."""
    found = [each for each in values_of(state).items() if isinstance(each[1], _Elements) and not each[1].is_constant]
    return xxhash.xxh3_64_intdigest(repr(found).encode()) if found else 0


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
                yield path, hash(value.tobytes())
        case set() | frozenset():
            if value:
                yield path, frozenset(value)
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
        lowest, highest = (values := shard.float()).aminmax()
        yield path, _Elements(tuple(shard.shape), quick_checksum([values]), bool(lowest == highest))


def erased(loaded: Values, before: Values, after: Values, updates: Collection[tuple[Any, Any]] = ()) -> list[str]:
    """Return the paths of the loaded values that are gone after ``on_begin``.

    One that had another value before it, such as the present time, is not gone. Nor is one among ``updates``, which has
    the old and the new of each value that ``on_begin`` computes from itself.
    """
    kept = ((path, value, after.get(path, ...)) for path, value in loaded.items() if before.get(path, value) == value)
    return [path for path, value, later in kept if not (_has_grown(value, later) or (value, later) in updates)]


def _has_grown(value: Hashable, later: object) -> bool:
    """Return whether a value is the same, or has been added to, as a count of the starts is."""
    if isinstance(value, frozenset) and isinstance(later, frozenset):
        return value <= later
    is_count = isinstance(value, int | float) and not isinstance(value, bool)
    return later in ((value, value + 1) if is_count else (value,))
