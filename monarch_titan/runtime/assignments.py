"""Records which attributes of an object are assigned, even to their present values, or assigns some for a block."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from typing import Any


class WatchedAttributes:
    """An object that records assignments after ``watch``.

    A copy of the object keeps the record; ``dataclasses.replace`` drops it.
    """

    __slots__ = ("_assigned",)
    _assigned: frozenset[str]

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(self, name, value)
        if (names := assigned(self)) is not None:
            watch(self, names | {name})


def watch(target: WatchedAttributes, names: frozenset[str] = frozenset()) -> None:
    """Begin a new record, in which ``names`` count as assigned."""
    object.__setattr__(target, "_assigned", names)


def assigned(target: object) -> frozenset[str] | None:
    """Return the attributes that were assigned since ``watch``, or None if the object is not watched."""
    return getattr(target, "_assigned", None)


@contextlib.contextmanager
def replaced(owner: Any, **values: Any) -> Generator[None]:
    """Set attributes of an object for a block. Those that it did not have are removed afterwards."""
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values.keys() - before.keys():
            del vars(owner)[name]
        vars(owner).update(before)
