"""A rank's state as one table of parts. Healing, copies and checkpoints each save and load a selection of its rows.

Each object with state lists its own rows in a method ``parts``, and ``training.assembly`` joins these lists. To add a
piece of state, add one row there. Model, optimizers, schedule and dataloader have no ``StateScope.CHECKPOINT``, because
TorchTitan writes them itself, in a form that other numbers of ranks can load.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from enum import Flag, auto
from typing import Any


class StateScope(Flag):
    """The ways in which a part reaches a replica."""

    QUORUM = auto()
    """From a peer, which sends its whole state in a quorum."""
    WINDOW = auto()
    """From a peer's snapshot, within a window."""
    OWN_COPY = auto()
    """From the replica's own copy in host memory."""
    CHECKPOINT = auto()
    """From a checkpoint, which has it under the key ``replica.NAME``."""

    PEER = QUORUM | WINDOW
    SHARED = PEER | OWN_COPY
    ALL = SHARED | CHECKPOINT


@dataclass(frozen=True, slots=True)
class StatePart:
    """One row of the table."""

    name: str
    uses: StateScope
    save: Callable[[], Any]
    """Returns the value. It may share the tensors that stay unchanged until the next optimizer step."""
    load: Callable[[Any], None]
    """Takes such a value. Its tensors are valid only during the call."""
    _: KW_ONLY
    heal: Callable[[Any], None] | None = None
    """Loads a value that comes from a peer. If None, ``load`` is used for peers too."""
    template: Callable[[Collection[str]], Any] | None = None
    """Returns the value to read a checkpoint into, given the stored keys. If None, ``save`` provides that value."""
    needs_all_ranks: Callable[[], bool] = lambda: False
    """Returns whether ``save`` may have collectives. Otherwise a single rank calls it to serve a peer."""
    is_data_position: bool = False
    """Whether ``checkpoint.exclude_from_loading = ["dataloader"]`` leaves it out."""

    def loader(self, use: StateScope) -> Callable[[Any], None]:
        """Return the function that loads a value for a use."""
        return self.heal if self.heal is not None and use in StateScope.PEER else self.load


def pickled(name: str, uses: StateScope, save: Callable[[], Any], load: Callable[[Any], None]) -> StatePart:
    """Return a part that is copied whole when it is saved, because its tensors may change at any time."""
    return StatePart(name, uses, lambda: pickle.dumps(save()), lambda value: load(pickle.loads(value)))


def attribute(name: str, uses: StateScope, owner: object, field: str) -> StatePart:
    """Return the part for an attribute whose value is replaced, and never changed in place."""
    return StatePart(name, uses, lambda: getattr(owner, field), lambda value: setattr(owner, field, value))


class StateTable:
    """The parts of one rank's state, which are loaded in the order of their rows."""

    def __init__(self, parts: Iterable[StatePart]) -> None:
        self._parts = list(parts)
        assert len({part.name for part in self._parts}) == len(self._parts), "names are unique"

    def select(self, use: StateScope) -> list[StatePart]:
        """Return the parts that have a use."""
        return [part for part in self._parts if use in part.uses]

    def needs_all_ranks(self, use: StateScope) -> bool:
        """Return whether all ranks of the replica must call ``save`` together."""
        return any(part.needs_all_ranks() for part in self.select(use))

    def save(self, use: StateScope) -> dict[str, Any]:
        """Return name -> value of the parts that have a use."""
        return {part.name: part.save() for part in self.select(use)}

    def load(self, use: StateScope, state: Mapping[str, Any]) -> None:
        """Load the parts that have a use and are in ``state``. Copies and older checkpoints lack some."""
        for part in self.select(use):
            if part.name in state:
                part.loader(use)(state[part.name])

    def template(self, keys: Collection[str], *, with_data_position: bool) -> dict[str, Any]:
        """Return a state to read a checkpoint into, with only the entries that it has.

        Args:
            keys: the checkpoint's dotted keys, each beginning with the name of a part.
        """
        state = {}
        for part in self.select(StateScope.CHECKPOINT):
            if with_data_position or not part.is_data_position:
                own = {key.removeprefix(f"{part.name}.") for key in keys if key.startswith(f"{part.name}.")}
                state[part.name] = part.save() if part.template is None else part.template(own)
        return _stored(state, set(keys))


def _stored(state: Mapping[str, Any], keys: Collection[str], prefix: str = "") -> dict[str, Any]:
    """Return the entries of nested dictionaries whose dotted paths are among ``keys``."""
    kept = {}
    for name, value in state.items():
        if f"{prefix}{name}" in keys:
            kept[name] = value
        elif isinstance(value, Mapping) and (inner := _stored(value, keys, f"{prefix}{name}.")):
            kept[name] = inner
    return kept
