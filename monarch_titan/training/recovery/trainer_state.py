"""The parts of the state that belong to TorchTitan's trainer: model, inner optimizers, schedule and step.

They move between the same ranks of two replicas, so plain local shards suffice for any parallelism within a replica.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch.distributed.checkpoint.stateful import Stateful

from monarch_titan.installation.stock import users_methods
from monarch_titan.rank.state_parts import StatePart, StateScope, pickled
from monarch_titan.rank.tensors import live, local, persistent_buffers, sharded
from monarch_titan.titan import installed
from monarch_titan.titan.stepping.optimizers import allocating_state

State = dict[str, Any]
Modules = Sequence[torch.nn.Module]


def trainer_parts(
    model_parts: Modules, optimizers: Any, lr_schedulers: Stateful, train_state: Stateful
) -> list[StatePart]:
    """Return the parts for the objects that TorchTitan's checkpointer gets under these names."""
    transient = _transient_buffers(model_parts)
    held = set(map(id, frozen_parameters(model_parts, optimizers)))
    frozen = {name for name, parameter in _named_parameters(model_parts) if id(parameter) in held}
    parameters = partial(_model_parameters, model_parts)
    buffers = partial(_buffers, model_parts)
    return [
        # Within a window, a healing replica starts from the global parameters instead.
        _tensors(
            "parameters",
            StateScope.QUORUM | StateScope.OWN_COPY,
            partial(parameters, lambda name: name not in frozen),
            live,
        ),
        _tensors("frozen_parameters", StateScope.SHARED, partial(parameters, frozen.__contains__), live),
        _tensors("model_buffers", StateScope.SHARED, partial(buffers, lambda name: name not in transient), torch.clone),
        # Like checkpoints, copies omit such buffers as RoPE tables, which can be large.
        _tensors("transient_buffers", StateScope.PEER, partial(buffers, transient.__contains__), torch.clone),
        StatePart(
            "optimizer", StateScope.SHARED, partial(_save_optimizers, optimizers), partial(_load_optimizers, optimizers)
        ),
        StatePart("lr_scheduler", StateScope.SHARED, lr_schedulers.state_dict, lr_schedulers.load_state_dict),
        pickled("trainer", StateScope.SHARED, train_state.state_dict, partial(_load_as_checkpoint, train_state)),
        *([_container_part(optimizers)] if "state_dict" in users_methods(type(optimizers)) else []),
    ]


def _load_as_checkpoint(holder: Stateful, state: State) -> None:
    """Fill the tensors of the holder's own state first. A user's ``load_state_dict`` may rely on that."""
    _copy_tensors(state, holder.state_dict() if _has_tensors(state) else {})
    holder.load_state_dict(state)


def _has_tensors(value: Any) -> bool:
    if isinstance(value, dict | list | tuple):
        return any(map(_has_tensors, value.values() if isinstance(value, dict) else value))
    return isinstance(value, torch.Tensor)


def _copy_tensors(saved: Any, own: Any) -> None:
    if isinstance(saved, torch.Tensor) and isinstance(own, torch.Tensor) and local(saved).shape == local(own).shape:
        local(own).copy_(local(saved))
    elif isinstance(saved, dict) and isinstance(own, dict):
        for key in saved.keys() & own.keys():
            _copy_tensors(saved[key], own[key])
    elif isinstance(saved, list | tuple) and isinstance(own, list | tuple):
        for pair in zip(saved, own, strict=False):
            _copy_tensors(*pair)


def _container_part(optimizers: Any) -> StatePart:
    """Return the part for the entries that a user's container adds to the states of its optimizers."""

    def save() -> State:
        if not any(optimizer.state for optimizer in optimizers.optimizers):  # state_dict would take a step
            return {}
        entries = optimizers.state_dict().items()
        return {key: value for key, value in entries if not key.startswith(("state.", "param_groups."))}

    def load(added: State) -> None:
        if added:
            own = optimizers.state_dict()
            _copy_tensors(added, own)
            optimizers.load_state_dict(own | added)

    return pickled("optimizer_container", StateScope.SHARED, save, load)


def frozen_parameters(model_parts: Modules, optimizers: Any) -> list[torch.Tensor]:
    """Return the parameters that need no gradient and belong to no optimizer, such as those below LoRA's adapters."""
    groups = (group for optimizer in optimizers.optimizers for group in optimizer.param_groups)
    optimized = {id(parameter) for group in groups for parameter in group["params"]}
    return [each for _, each in _named_parameters(model_parts) if not each.requires_grad and id(each) not in optimized]


def optimizer_size(optimizers: Any) -> int:
    """Return the number of parameters in the inner optimizers."""
    return sum(len(_parameters(optimizer)) for optimizer in optimizers.optimizers)


def _named_parameters(model_parts: Modules) -> list[tuple[str, torch.Tensor]]:
    models = enumerate(map(sharded, model_parts))
    return [(f"{index}.{name}", tensor) for index, model in models for name, tensor in model.named_parameters()]


def _model_parameters(model_parts: Modules, wanted: Callable[[str], bool]) -> State:
    return {name: local(tensor) for name, tensor in _named_parameters(model_parts) if wanted(name)}


def _buffers(model_parts: Modules, wanted: Callable[[str], bool]) -> State:
    models = enumerate(model_parts)
    named = ((f"{index}.{name}", buffer) for index, model in models for name, buffer in model.named_buffers())
    return {name: local(buffer) for name, buffer in named if wanted(name)}


def _transient_buffers(model_parts: Modules) -> set[str]:
    names = set()
    for index, model in enumerate(model_parts):
        persistent = set(map(id, persistent_buffers(model)))
        names |= {f"{index}.{name}" for name, buffer in model.named_buffers() if id(buffer) not in persistent}
    return names


def _tensors(
    part: str, uses: StateScope, tensors: Callable[[], State], saved: Callable[[torch.Tensor], torch.Tensor]
) -> StatePart:
    """Return the part for the tensors of a dictionary."""

    def load(state: State) -> None:
        own = tensors()
        for name, tensor in state.items():
            own[name].copy_(tensor)

    return StatePart(part, uses, lambda: {name: saved(tensor) for name, tensor in tensors().items()}, load)


def _save_optimizers(optimizers: Any) -> list[State]:
    states = []
    for optimizer in optimizers.optimizers:
        groups = [
            {key: value for key, value in group.items() if key not in ("params", "param_names")}
            for group in optimizer.param_groups
        ]
        moments = [
            {key: live(value) if isinstance(value, torch.Tensor) else value for key, value in entry.items()}
            # Indexing would create a missing entry, which init_optim_state would mistake for state.
            for entry in (optimizer.state.get(parameter, {}) for parameter in _parameters(optimizer))
        ]
        states.append({"groups": groups, "moments": moments})
    return states


def _load_optimizers(optimizers: Any, states: list[State]) -> None:
    for optimizer, state in zip(optimizers.optimizers, states, strict=True):
        entries = zip(_parameters(optimizer), state["moments"], strict=True)
        # A running replica has its tensors already. New ones would need a second set of gradients for a moment.
        if any(saved and saved.keys() != optimizer.state.get(parameter, {}).keys() for parameter, saved in entries):
            _allocate_state(optimizer)
        for group, saved in zip(optimizer.param_groups, state["groups"], strict=True):
            group.update(saved)
        for parameter, saved in zip(_parameters(optimizer), state["moments"], strict=True):
            if not saved:  # never used by the peer
                optimizer.state.pop(parameter, None)
                continue
            # Overwrite every value: init_optim_state took a step, which Adam's bias correction would count.
            entry = optimizer.state[parameter]
            for key, value in saved.items():
                if isinstance(value, torch.Tensor):
                    local(entry[key]).copy_(value)
                else:
                    entry[key] = value


def _allocate_state(optimizer: torch.optim.Optimizer) -> None:
    """Give an optimizer fresh tensors to load into. init_optim_state does nothing if a gradient or any state exists."""
    from monarch_titan.titan.stepping.muon import allocate_muon_state, is_muon

    gradients = [parameter.grad for parameter in _parameters(optimizer)]
    optimizer.zero_grad(set_to_none=True)
    optimizer.state.clear()
    allocate = allocate_muon_state if is_muon(optimizer) else installed.trainer().init_optim_state
    with allocating_state([optimizer], lambda _: True):
        allocate(optimizer)
    for parameter, gradient in zip(_parameters(optimizer), gradients, strict=True):
        parameter.grad = gradient  # CUDA graphs need them at the same addresses


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Return its parameters, in the same order in every replica. Those that are frozen at present count too."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def optimizer_tensors(optimizers: Any) -> list[torch.Tensor]:
    """Return all state tensors of the inner optimizers in a fixed order."""
    return [
        value
        for optimizer in optimizers.optimizers
        for parameter in _parameters(optimizer)
        for _, value in sorted(optimizer.state.get(parameter, {}).items())
        if isinstance(value, torch.Tensor)
    ]
