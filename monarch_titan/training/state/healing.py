"""The trainer state that a replica sends to a healing peer: everything except the data position.

TorchFT moves the state between the same ranks of two replicas, so plain local shards suffice for any parallelism within
the replica.
"""

from __future__ import annotations

import pickle
import warnings
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan import titan
from monarch_titan.training.tensors import live, local, sharded

if TYPE_CHECKING:
    import torchft

State = dict[str, Any]

PARAMETERS = "parameters"
"""Name of the part that a replica does not need if it starts from the global parameters."""
TRANSIENT = "transient_buffers"
"""Name of the part with the buffers that checkpoints and copies omit, such as RoPE tables, which can be large."""


def state_functions(trainer: titan.Trainer) -> dict[str, tuple[Callable[[Any], None], Callable[[], Any]]]:
    """Return name -> (load, save) for the parameters, buffers, inner optimizers, schedule and step.

    A saved state shares the tensors that stay unchanged until the next optimizer step, and has copies of all else.
    """
    transient = _transient_buffers(trainer)
    return {
        PARAMETERS: _by_name(partial(_model_parameters, trainer), live),
        "model_buffers": _by_name(partial(_buffers, trainer, lambda name: name not in transient), torch.clone),
        TRANSIENT: _by_name(partial(_buffers, trainer, lambda name: name in transient), torch.clone),
        "optimizer": (partial(_load_optimizers, trainer), partial(_save_optimizers, trainer)),
        "lr_scheduler": (trainer.lr_schedulers.load_state_dict, trainer.lr_schedulers.state_dict),
        "trainer": (
            lambda state: trainer.load_state_dict(pickle.loads(state)),
            lambda: pickle.dumps(trainer.state_dict()),
        ),
        **{
            name: (partial(_load_tensors, holder), partial(_save_tensors, holder))
            for name, holder in trainer.other_tensor_states().items()
        },
    }


def register(manager: torchft.Manager, trainer: titan.Trainer) -> None:
    """Register the trainer's state functions with the manager."""
    for name, (load, save) in state_functions(trainer).items():
        manager.register_state_dict_fn(name, load, save)


def _save_tensors(holder: Any) -> State:
    return {name: live(value) for name, value in holder.state_dict().items() if isinstance(value, torch.Tensor)}


def _load_tensors(holder: Any, state: State) -> None:
    own = holder.state_dict()
    for name, tensor in state.items():
        local(own[name]).copy_(tensor)
    holder.load_state_dict(own)  # its state_dict may consist of copies


def _model_parameters(trainer: titan.Trainer) -> State:
    parts = enumerate(map(sharded, trainer.model_parts))
    return {f"{part}.{name}": local(tensor) for part, model in parts for name, tensor in model.named_parameters()}


def _buffers(trainer: titan.Trainer, wanted: Callable[[str], bool]) -> State:
    parts = enumerate(trainer.model_parts)
    named = ((f"{part}.{name}", buffer) for part, model in parts for name, buffer in model.named_buffers())
    return {name: local(buffer) for name, buffer in named if wanted(name)}


def _transient_buffers(trainer: titan.Trainer) -> set[str]:
    names = set()
    for part, model in enumerate(trainer.model_parts):
        persistent = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()}
        names |= {f"{part}.{name}" for name, buffer in model.named_buffers() if id(buffer) not in persistent}
    return names


def _by_name(
    tensors: Callable[[], State], saved: Callable[[torch.Tensor], torch.Tensor]
) -> tuple[Callable[[State], None], Callable[[], State]]:
    """Return the functions that load and save the tensors of a dictionary."""

    def load(state: State) -> None:
        own = tensors()
        for name, tensor in state.items():
            own[name].copy_(tensor)

    return load, lambda: {name: saved(tensor) for name, tensor in tensors().items()}


def _save_optimizers(trainer: titan.Trainer) -> list[State]:
    states = []
    for optimizer in trainer.optimizers.optimizers:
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


def _load_optimizers(trainer: titan.Trainer, states: list[State]) -> None:
    for optimizer, state in zip(trainer.optimizers.optimizers, states, strict=True):
        # Allocate fresh tensors to load into. init_optim_state does nothing if a gradient or any state exists. The
        # gradients are put back afterwards, because CUDA graphs need them at the same addresses.
        gradients = [parameter.grad for parameter in _parameters(optimizer)]
        optimizer.zero_grad(set_to_none=True)
        optimizer.state.clear()
        titan.allocate_state(optimizer)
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
        for parameter, gradient in zip(_parameters(optimizer), gradients, strict=True):
            parameter.grad = gradient


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Return the trainable parameters, in the same order in every replica."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"] if parameter.requires_grad]


def optimizer_tensors(trainer: titan.Trainer) -> list[torch.Tensor]:
    """Return all state tensors of the inner optimizers in a fixed order."""
    return [
        value
        for optimizer in trainer.optimizers.optimizers
        for parameter in _parameters(optimizer)
        for _, value in sorted(optimizer.state.get(parameter, {}).items())
        if isinstance(value, torch.Tensor)
    ]


def advance_schedule(trainer: titan.Trainer, steps: int = 1) -> None:
    """Move the learning-rate schedule past steps that this replica has not trained."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
        for _ in range(steps):
            trainer.lr_schedulers.step()
