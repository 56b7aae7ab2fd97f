"""The objects that a trainer has added to the ``states`` of TorchTitan's checkpointer, as a part of the state.

Like a checkpoint, a snapshot takes an object's ``state_dict``, or else the object itself, and is loaded into the
tensors that the object already has.
"""

from __future__ import annotations

import contextlib
import logging
import pickle
from collections.abc import Callable, Collection, Generator, Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.tensor import DTensor

from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.tensors import host_copy, live, local

logger = logging.getLogger(__name__)


class RegisteredStates:
    """The entries of ``states`` that no other part saves. ``known`` names the entries that other parts do save.

    An object that appears only after a recovery, as in ``on_begin``, gets its saved value at the next ``adopt``.
    """

    def __init__(
        self, states: MutableMapping[str, Any], known: Collection[str] = (), restored: Collection[str] = ()
    ) -> None:
        self._states = states
        self._known = known
        self._adopted = set(self.names())
        self._waiting: dict[str, Any] = {}
        """Clones of the saved values whose objects are not registered yet."""
        self._restored = set(restored)
        """The entries that have been loaded."""

    def names(self) -> list[str]:
        return [name for name in self._states if name not in self._known]

    def new_names(self) -> list[str]:
        """Return the entries that have appeared since the last ``adopt``."""
        return [name for name in self.names() if name not in self._adopted]

    def part(self, name: str) -> StatePart:
        """Return their part. As for a checkpoint, a user's ``state_dict`` may have collectives."""
        return StatePart(name, StateScope.SHARED, self._save, self._load, needs_all_ranks=lambda: bool(self.names()))

    def _save(self) -> dict[str, Any]:
        return self._waiting | {name: _saved(_state_of(self._states[name])) for name in self.names()}

    def _load(self, saved: dict[str, Any]) -> None:
        self._waiting = {name: _saved(_loaded(each, None)) for name, each in saved.items() if name not in self._states}
        for name in (name for name in saved if name in self._states):
            self._load_one(name, saved[name])

    def _load_one(self, name: str, value: Any) -> None:
        self._restored.add(name)
        if isinstance(holder := self._states[name], Stateful):
            holder.load_state_dict(_loaded(value, holder.state_dict()))
        else:
            self._states[name] = _loaded(value, holder)

    @contextlib.contextmanager
    def keeping(self, names: Collection[str]) -> Generator[None]:
        """Enclose ``on_begin``, and then load those of these entries again that were restored before it."""
        restored = self._restored.intersection(names, self._states)
        saved = {name: _saved(_state_of(self._states[name]), host_copy) for name in restored}
        yield
        for name in saved.keys() & self._states.keys():
            self._load_one(name, saved[name])

    def adopt(self, *, last_chance: bool) -> list[str]:
        """Restore the objects that have appeared since the last call. Returns those that no snapshot had.

        Args:
            last_chance: free the saved values that still have no object.
        """
        new = self.new_names()
        self._adopted.update(new)
        missing = [name for name in new if name not in self._waiting]
        for name in (name for name in new if name not in missing):
            self._load_one(name, self._waiting.pop(name))
        if last_chance and self._waiting:
            logger.warning("checkpointer.states has no %s any more: not restored", ", ".join(self._waiting))
            self._waiting = {}
        return missing


def _state_of(holder: Any) -> Any:
    return holder.state_dict() if isinstance(holder, Stateful) else holder


@dataclass(frozen=True, slots=True)
class _Shard:
    """This rank's shard of a tensor, and what it takes to build that tensor anew, as for an optimizer without state."""

    values: torch.Tensor
    device: str
    layout: bytes | None
    """Pickled arguments of ``DTensor.from_local``."""

    @classmethod
    def of(cls, tensor: torch.Tensor, values: Callable[[torch.Tensor], torch.Tensor]) -> _Shard:
        layout = None
        if isinstance(tensor, DTensor):
            sharding = {"device_mesh": tensor.device_mesh, "placements": tensor.placements}
            layout = pickle.dumps(sharding | {"shape": tensor.shape, "stride": tensor.stride()})
        return cls(values(tensor), tensor.device.type, layout)

    def into(self, own: Any) -> torch.Tensor:
        if isinstance(own, torch.Tensor) and (local(own).shape, own.dtype) == (self.values.shape, self.values.dtype):
            local(own).copy_(self.values)
            return own
        values = self.values.to(self.device, copy=True)
        return values if self.layout is None else DTensor.from_local(values, **pickle.loads(self.layout))


def _saved(value: Any, values: Callable[[torch.Tensor], torch.Tensor] = live) -> Any:
    """Return nested containers with a _Shard for each tensor, and the pickle of every other value."""
    if isinstance(value, torch.Tensor):
        return _Shard.of(value, values)
    if isinstance(value, Mapping):
        return {key: _saved(each, values) for key, each in value.items()}
    if type(value) in (list, tuple) and any(isinstance(each, torch.Tensor | Mapping | list | tuple) for each in value):
        return type(value)(_saved(each, values) for each in value)
    return pickle.dumps(value)


def _loaded(saved: Any, own: Any) -> Any:
    """Return the value that ``_saved`` has seen, in the tensors and dictionaries of ``own`` where it has them."""
    if isinstance(saved, _Shard):
        return saved.into(own)
    if isinstance(saved, bytes):
        return pickle.loads(saved)
    if isinstance(saved, dict):
        mapping = own if isinstance(own, MutableMapping) else {}
        values = {key: _loaded(each, mapping.get(key)) for key, each in saved.items()}
        mapping.clear()
        for key, each in values.items():
            mapping[key] = each
        return mapping
    items = own if isinstance(own, list | tuple) and len(own) == len(saved) else [None] * len(saved)
    return type(saved)(map(_loaded, saved, items))
