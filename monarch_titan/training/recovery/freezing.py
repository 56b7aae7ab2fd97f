"""The parameters that a user's code freezes or unfreezes during training, as a part of the state.

``if step == 1000: layer.requires_grad_(False)`` runs once. A replica that restarts later builds the layer unfrozen, and
would train it again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Generator, Mapping, Sequence
from typing import Any

import torch
import xxhash

from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.tensors import sharded
from monarch_titan.titan import installed
from monarch_titan.training.code_checks import GROWN_OPTIMIZER, UNFROZEN
from monarch_titan.training.recovery.trainer_state import frozen_parameters, optimizer_size


class Freezing:
    """Saves ``requires_grad`` of each parameter for which it has changed since the model was set up.

    Args:
        callbacks: the import path of each callback -> its options. A run that resumes without one of them, or with
            other options for it, loads nothing, because that callback may be the one that has frozen a layer.
    """

    def __init__(self, model_parts: Sequence[torch.nn.Module], optimizers: Any, callbacks: Mapping[str, Any]) -> None:
        named = (each for model in model_parts for each in sharded(model).named_parameters())
        self._parameters = {installed.trainer().canonical_fqn(name): parameter for name, parameter in named}
        self._initial = {name: parameter.requires_grad for name, parameter in self._parameters.items()}
        self._changed: set[str] = set()
        self._optimizers = optimizers
        self._optimizer_size = optimizer_size(optimizers)
        untrained = set(map(id, frozen_parameters(model_parts, optimizers)))
        self._built_frozen = {name: each for name, each in self._parameters.items() if id(each) in untrained}
        # The options may have secrets, so a checkpoint gets only hashes.
        self._callbacks = {xxhash.xxh3_64_hexdigest(repr(each).encode()) for each in callbacks.items()}

    def parts(self) -> list[StatePart]:
        return [StatePart("requires_grad", StateScope.ALL, self._save, self._load, template=self._template)]

    @contextlib.contextmanager
    def kept(self) -> Generator[None]:
        """Enclose ``on_begin``, over which the saved state wins."""
        saved = self._flags()
        yield
        self._set(self._flags() | saved)

    def refusal(self, *, syncs_frozen: bool) -> str:
        """Before an update, return why replicas cannot train what a user's code wants to train, or an empty string."""
        if optimizer_size(self._optimizers) != self._optimizer_size:
            return GROWN_OPTIMIZER
        unfrozen = [] if syncs_frozen else [name for name, each in self._built_frozen.items() if each.requires_grad]
        for name in unfrozen:  # training continues until the run has saved
            self._built_frozen[name].requires_grad_(False).grad = None
        return UNFROZEN.format(unfrozen[0]) if unfrozen else ""

    def _flags(self) -> dict[str, bool]:
        parameters = self._parameters
        self._changed.update(name for name, each in parameters.items() if each.requires_grad != self._initial[name])
        return {name: parameters[name].requires_grad for name in sorted(self._changed)}

    def _set(self, flags: Mapping[str, bool]) -> None:
        self._changed = set(flags)
        for name, parameter in self._parameters.items():
            parameter.requires_grad_(flags.get(name, self._initial[name]))

    def _save(self) -> dict[str, Any]:
        flags = self._flags()
        return {"flags": flags, "callbacks": " ".join(sorted(self._callbacks))} if flags else {}

    def _template(self, _keys: Collection[str]) -> dict[str, Any]:
        return {"flags": dict(self._initial), "callbacks": ""}

    def _load(self, state: dict[str, Any]) -> None:
        if self._callbacks.issuperset(state.get("callbacks", "").split()):
            self._set(state.get("flags", {}))
