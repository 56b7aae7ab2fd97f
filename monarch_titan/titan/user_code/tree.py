"""A configuration as a tree, whose nodes can be compared between calls of a function and between processes."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import enum
import functools
import hashlib
import io
import sys
from collections.abc import Iterator
from pathlib import PurePath
from types import FunctionType, NoneType
from typing import Any

import cloudpickle

from monarch_titan.installation.stock import captured

Keys = tuple[str | int, ...]
"""The path of a node."""

PLAIN = (NoneType, int, float, str, bytes, enum.Enum, PurePath)


def option_of(path: Keys) -> str:
    return ".".join(map(str, path)) or "config"


def children(node: Any) -> dict[Any, Any] | None:
    """Return the children of a container by their keys, or None for any other node."""
    kind = type(node)
    if kind in (list, tuple):
        return dict(enumerate(node))
    if kind is dict and all(isinstance(key, str | int) for key in node):
        return node
    if kind is functools.partial:
        return {"func": node.func, "args": node.args, "keywords": node.keywords}
    if dataclasses.is_dataclass(kind):
        return {each.name: getattr(node, each.name, None) for each in dataclasses.fields(node)}
    return None


def walk(node: Any, path: Keys = (), above: tuple[int, ...] = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield all nodes with their paths, each before its children."""
    if id(node) not in above:
        yield path, node
        for key, child in (children(node) or {}).items():
            yield from walk(child, (*path, key), (*above, id(node)))


def node_at(node: Any, path: Keys) -> Any:
    """Return the node at a path, or None."""
    for key in path:
        node = (children(node) or {}).get(key)
    return node


def put(config: Any, path: Keys, value: Any) -> None:
    """Set a node in place. The containers below ``config`` are copied, because they may be shared."""
    section = str(path[0])
    setattr(config, section, _replaced(getattr(config, section), path[1:], value))


def _replaced(node: Any, path: Keys, value: Any) -> Any:
    if not path:
        return value
    key = path[0]
    items = dict(children(node) or {})
    items[key] = _replaced(items[key], path[1:], value)
    if isinstance(node, dict):
        return items
    if isinstance(node, list | tuple):
        return type(node)(items.values())
    if isinstance(node, functools.partial):
        return functools.partial(items["func"], *items["args"], **items["keywords"])
    node = copy.copy(node)
    object.__setattr__(node, str(key), items[key])  # it may be frozen
    return node


def fingerprint(node: Any) -> str:
    """Return a text that is the same for equal nodes. For a container, it does not cover the children's values."""
    if isinstance(node, PLAIN):
        return repr(node)
    if isinstance(node, type):
        return node.__qualname__
    if isinstance(node, FunctionType):
        values = [*captured(node).values(), *(node.__defaults__ or ())] if is_local(node) else []
        return f"{node.__qualname__} {[each for each in values if isinstance(each, PLAIN)]}"
    if (items := children(node)) is not None:
        return f"{type(node).__qualname__} {list(items)}"
    return f"{type(node).__qualname__} {hashlib.sha256(pickled(node)).hexdigest()}"


def whole_fingerprint(node: Any) -> str:
    """Return a text that is the same for equal nodes with equal descendants."""
    return hashlib.sha256(repr([fingerprint(each) for _, each in walk(node)]).encode()).hexdigest()


def unchanged(config: Any, before: dict[Keys, str]) -> dict[Keys, str]:
    """Return the fingerprints in ``before`` whose nodes, with all their descendants, are the same in ``config``."""
    same = {}
    for path, node in walk(config):
        if path and before.get(path) == fingerprint(node):
            same[path] = before[path]
        else:
            for length in range(len(path)):
                same.pop(path[:length], None)
    return same


def differences(node: Any, before: dict[Keys, str]) -> dict[Keys, Any]:
    """Return the topmost nodes that have another fingerprint than ``before``."""
    found = {path: each for path, each in walk(node) if path in before and before[path] != fingerprint(each)}
    return {path: each for path, each in found.items() if not any(path[:end] in found for end in range(len(path)))}


def is_local(code: Any) -> bool:
    """Return whether a value is a lambda, or a function or class that a function has defined."""
    if isinstance(code, FunctionType):
        return "<" in code.__code__.co_qualname
    if not isinstance(code, type):
        return False
    if "<" in code.__qualname__:
        return True
    # A class from type() or make_dataclass() has a plain name, under which its module does not have it.
    is_named = code.__qualname__.partition(".")[0] in getattr(sys.modules.get(code.__module__), "__dict__", {})
    return not is_named and code.__module__.partition(".")[0] not in ("builtins", "monarch_titan")


def pickled(value: Any) -> bytes:
    """Return the pickle of a value, or no bytes if it has none."""
    if isinstance(value, io.IOBase) and not isinstance(value, io.StringIO | io.BytesIO):
        return b""  # cloudpickle would read a whole text file
    try:
        return cloudpickle.dumps(value)
    except Exception:  # noqa: BLE001 (each class has its own error)
        return b""


def deep_copy(config: Any) -> Any:
    """Return a deep copy that shares the objects that cannot be copied, such as locks."""
    with contextlib.suppress(Exception):  # each class has its own error
        return copy.deepcopy(config)
    objects = (node for _, node in walk(config) if not isinstance(node, PLAIN) and children(node) is None)
    return copy.deepcopy(config, {id(each): each for each in objects if not pickled(each)})
