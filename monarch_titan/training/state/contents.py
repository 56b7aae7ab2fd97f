"""The contents of a copy: the parts that healing transfers, and the parts that are the replica's own."""

from __future__ import annotations

import dataclasses
import pickle
from collections.abc import Hashable
from typing import TYPE_CHECKING

import torch

from monarch_titan.store.snapshot import VERSION, Parts, Snapshot, identity
from monarch_titan.training.checkpoints.extra_state import random_state, set_random_state
from monarch_titan.training.state import healing
from monarch_titan.training.state.server import TORCHFT
from monarch_titan.training.sync.fragments import Fragment
from monarch_titan.training.tensors import has_finite_norm, local, sharded

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

OWN = "own"
"""The names of the parts that peers do not need start with this."""


class Contents:
    """Captures and loads the whole state of a trainer between two steps."""

    def __init__(self, trainer: MonarchTrainer) -> None:
        self._trainer, self._membership = trainer, trainer.membership
        self._functions = healing.state_functions(trainer)
        del self._functions[healing.TRANSIENT]
        self._fragments: list[Fragment] = getattr(trainer.membership and trainer.membership.sync, "fragments", [])

    def _parameters(self) -> list[torch.Tensor]:
        return [local(each) for model in self._trainer.model_parts for each in sharded(model).parameters()]

    def is_finite(self) -> bool:
        """Return whether this rank's parameters are finite."""
        return has_finite_norm(self._parameters())

    def equal_tensors(self) -> dict[Hashable, torch.Tensor]:
        """Return the ``identity`` of each parameter that equals its global value -> that value."""
        pairs = (pair for fragment in self._fragments for pair in fragment.equal_parameters() or ())
        return {identity(parameter): globals_ for parameter, globals_ in pairs}

    def capture(self) -> Snapshot:
        """Return the state. It shares the tensors that stay unchanged until the next optimizer step."""
        trainer, membership = self._trainer, self._membership
        own: Parts = {"random": random_state(), "request": trainer.callbacks.pending}
        if membership is None:
            parts = {name: save() for name, (_, save) in self._functions.items()}
            parts["callbacks"], own["data"] = trainer.callbacks.state_dict(), trainer.dataloader.state_dict()
        else:
            parts, own["data"] = (
                membership.manager.live_state(without=healing.TRANSIENT),
                membership.batches.state_dict(),
            )
            own["window"] = membership.sync.window_state()
        for index, fragment in enumerate(self._fragments):
            parts[f"{OWN} residual {index}"] = {"values": fragment.residual, VERSION: fragment.version}
        # A dataloader's state may hold tensors that change at any time.
        return Snapshot(parts | {OWN: pickle.dumps(own)}, self.equal_tensors())

    def full_bytes(self, snapshot: Snapshot, *, at_outer_steps: bool) -> int:
        """Return the memory for two copies like this one, once the outer optimizer has its state.

        Args:
            at_outer_steps: whether the first copy of a window comes right after the outer step.
        """
        config = self._trainer.config.fault_tolerance
        moments = 2 if config.outer_optimizer.optimizer else int(config.uses_momentum)
        parameters = sum(each.nbytes for each in self._parameters())
        one = sum(tensor.nbytes for tensor in (*snapshot.tensors, *snapshot.equal.values()))
        one += sum(4 * moments * part.numel for part in self._fragments if not part.optimizer_tensors())
        float32 = parameters == sum(4 * part.numel for part in self._fragments)
        plain = float32 and len(self._fragments) == 1 and not config.fragment_update_alpha
        return 2 * one - (parameters if plain and at_outer_steps else 0)

    def load(self, parts: Parts) -> None:
        """Continue from this replica's own result of ``capture``."""
        trainer, membership, own = self._trainer, self._membership, pickle.loads(parts[OWN])
        for name, (load_part, _) in self._functions.items():
            load_part(parts[name])
        trainer.callbacks.load_state_dict(parts["callbacks"])
        trainer.callbacks.request(**dataclasses.asdict(own["request"]))
        if membership is None:
            trainer.dataloader.load_state_dict(own["data"])
        else:
            membership.manager.load_state_dict(parts[TORCHFT])
            membership.seen.load_state_dict(parts["batches"])
            membership.batches.load_state_dict(own["data"])
            for index, fragment in enumerate(self._fragments):
                fragment.load_state_dict(parts[f"outer_{index}"])
                if fragment.residual is not None:
                    fragment.residual.copy_(parts[f"{OWN} residual {index}"]["values"])
            membership.sync.load_window_state(own["window"])
        set_random_state(own["random"])
        if trainer.replica_checkpoints is not None:
            trainer.replica_checkpoints.resume_random(own["random"])
