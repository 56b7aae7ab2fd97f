"""The parameters that a user's code freezes or unfreezes during training, as a part of the state.

``if step == 1000: layer.requires_grad_(False)`` runs once. A replica that restarts later builds the layer unfrozen, and
would train it again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch

from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.tensors import sharded
from monarch_titan.titan import bases, installed
from monarch_titan.training.code_checks import FROZEN_IN_GRAPH, GROWN_OPTIMIZER, UNFROZEN
from monarch_titan.training.recovery.trainer_state import frozen_parameters, optimizer_size


class Freezing:
    """Saves ``requires_grad`` of the parameters.

    A checkpoint has only the changes during the steps. The set-up runs again, and may differ in a later phase.
    """

    def __init__(self, adapter: bases.Adapter) -> None:
        named = (each for model in adapter.model_parts for each in sharded(model).named_parameters())
        parameters = {installed.trainer().canonical_fqn(name): parameter for name, parameter in named}
        section = adapter.config.fault_tolerance
        omits_frozen = section.enable and not section.sync_frozen_parameters
        unsent = set(map(id, frozen_parameters(adapter.model_parts, adapter.optimizers) if omits_frozen else ()))
        self._unsent = {name: each for name, each in parameters.items() if id(each) in unsent}
        self._parameters = {name: each for name, each in parameters.items() if id(each) not in unsent}
        self._initial = self._flags()
        """The flags as the set-up has left them."""
        self._is_set_up = False
        self._changed: set[str] = set()
        self._held: dict[str, bool] | None = None
        self._at_first_step: dict[str, bool] = {}
        self._has_graphs = adapter.options.cuda_graphs and torch.version.hip is None
        self._optimizers = adapter.optimizers
        self._optimizer_size = optimizer_size(adapter.optimizers) if section.enable else None

    def parts(self) -> list[StatePart]:
        return [
            StatePart("initial_requires_grad", StateScope.SHARED, self._save_initial, self._load_initial),
            StatePart("requires_grad", StateScope.ALL, self._save, self._load, template=self._template),
        ]

    def hold(self) -> None:
        """Precede code of the set-up, such as ``on_begin``. The saved flags win over what it sets."""
        self._held = self._changes()

    def release(self, *, ends_set_up: bool) -> None:
        """Follow that code."""
        if self._held is None:
            return
        if not self._is_set_up:
            self._initial |= {name: flag for name, flag in self._flags().items() if name not in self._held}
        self._set(self._held)
        self._held = None
        self._is_set_up |= ends_set_up
        self._at_first_step = self._flags()

    def refusal(self) -> str:
        """Before an update, return why the run cannot train what a user's code wants to train, or an empty string."""
        if self._has_graphs and (changed := self._flags().items() - self._at_first_step.items()):
            for name, _ in changed:  # training continues until the run has saved
                self._parameters[name].grad = None
            return FROZEN_IN_GRAPH.format(min(changed)[0])
        if self._optimizer_size not in (None, optimizer_size(self._optimizers)):
            return GROWN_OPTIMIZER
        unfrozen = [name for name, each in self._unsent.items() if each.requires_grad]
        for name in unfrozen:
            self._unsent[name].requires_grad_(False).grad = None
        return UNFROZEN.format(unfrozen[0]) if unfrozen else ""

    def _flags(self) -> dict[str, bool]:
        return {name: parameter.requires_grad for name, parameter in self._parameters.items()}

    def _changes(self) -> dict[str, bool]:
        flags = self._flags()
        self._changed.update(name for name, flag in flags.items() if flag != self._initial[name])
        return {name: flags[name] for name in sorted(self._changed)}

    def _set(self, changes: Mapping[str, bool]) -> None:
        self._changed = changes.keys() & self._parameters.keys()
        for name, parameter in self._parameters.items():
            parameter.requires_grad_(changes.get(name, self._initial[name]))

    def _save_initial(self) -> bytes:
        return bytes(self._initial.values()) if self._is_set_up else b""  # the first quorum precedes on_begin

    def _load_initial(self, flags: bytes) -> None:
        if flags:
            self._initial = dict(zip(self._initial, map(bool, flags), strict=True))
            self._is_set_up = True

    def _save(self) -> dict[str, Any]:
        return {"flags": changes} if (changes := self._changes()) else {}

    def _template(self, _keys: Collection[str]) -> dict[str, Any]:
        return {"flags": dict(self._initial)}

    def _load(self, state: dict[str, Any]) -> None:
        self._set(state.get("flags", {}))
