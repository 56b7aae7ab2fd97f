"""The contents of a copy in host memory: the state that healing transfers, and the state that is the replica's own."""

from __future__ import annotations

import dataclasses
import pickle
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.training.checkpoints.checkpointer import ReplicaCheckpoints
from monarch_titan.training.checkpoints.extra_state import random_state, set_random_state
from monarch_titan.training.state import healing
from monarch_titan.training.sync.diloco import OuterSync
from monarch_titan.training.tensors import local, sharded

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def is_finite(trainer: MonarchTrainer) -> bool:
    """Return whether this rank's parameters are finite."""
    shards = [local(parameter) for model in trainer.model_parts for parameter in sharded(model).parameters()]
    return bool(torch.nn.utils.get_total_norm([shard for shard in shards if shard.numel()]).isfinite())


def transient_buffers(trainer: MonarchTrainer) -> set[str]:
    """Return the names of the buffers that checkpoints omit, such as RoPE tables, which can be large."""
    names = set()
    for part, model in enumerate(trainer.model_parts):
        persistent = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()}
        names |= {f"{part}.{name}" for name, buffer in model.named_buffers() if id(buffer) not in persistent}
    return names


def capture(trainer: MonarchTrainer, transient: set[str]) -> dict[str, Any]:
    """Return the state between two steps. It shares the tensors that stay unchanged until the next optimizer step."""
    state = {name: save() for name, (_, save) in healing.state_functions(trainer).items()}
    for name in healing.buffers(trainer):
        buffer = state["model"].pop(name)
        if name not in transient:
            state["model"][name] = buffer.clone()  # a forward pass may change it
    small = {
        "trainer": state.pop("trainer"),
        "random": random_state(),
        "callbacks": trainer.callbacks.state_dict(),
        "request": trainer.callbacks.pending,
    }
    if (membership := trainer.membership) is None:
        small["data"] = trainer.dataloader.state_dict()
    else:
        small["data"] = membership.batches.state_dict()
        small |= {"manager": membership.manager.state_dict(), "seen": membership.seen.state_dict()}
        if isinstance(sync := membership.sync, OuterSync):
            small["window"] = sync.window_state()
            state["fragments"] = [(fragment.state_dict(), fragment.residual) for fragment in sync.fragments]
    return state | {"small": pickle.dumps(small)}  # a user's state may hold tensors that change at any time


def load(trainer: MonarchTrainer, state: Any) -> None:
    """Continue from the result of ``capture``."""
    state = state | pickle.loads(state["small"])
    for name, (load_part, _) in healing.state_functions(trainer).items():
        load_part(state[name])
    trainer.callbacks.load_state_dict(state["callbacks"])
    trainer.callbacks.request(**dataclasses.asdict(state["request"]))
    if (membership := trainer.membership) is None:
        trainer.dataloader.load_state_dict(state["data"])
    else:
        membership.manager.load_state_dict(state["manager"])
        membership.seen.load_state_dict(state["seen"])
        membership.batches.load_state_dict(state["data"])
        if isinstance(sync := membership.sync, OuterSync):
            for fragment, (saved, residual) in zip(sync.fragments, state["fragments"], strict=True):
                fragment.load_state_dict(saved)
                if fragment.residual is not None:
                    fragment.residual.copy_(residual)
            sync.load_window_state(state["window"])
    set_random_state(state["random"])
    if isinstance(trainer.checkpointer, ReplicaCheckpoints):
        trainer.checkpointer.resume_random(state["random"])
