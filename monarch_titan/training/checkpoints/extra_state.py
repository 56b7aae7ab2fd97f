"""The state that a replica adds to TorchTitan's checkpoints, and the state of its random number generators."""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import numpy
import torch
import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.control.folder.checkpoint_files import RankManifest
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

# The key of our state, next to TorchTitan's "train_state", "optimizer", "lr_scheduler" and "dataloader".
REPLICA = "replica"

RESIDUAL = "residual."
"""Prefix of the keys of FP8's error feedback in the state of the outer steps."""


class ExtraState:
    """The state that a replica adds to TorchTitan's checkpoint, as a stateful object for DCP."""

    def __init__(self, trainer: MonarchTrainer) -> None:
        self._trainer = trainer
        self._same_ranks = self._with_data_position = True
        self._with_ends = self._with_trained = True
        self._callbacks = bool(trainer.config.monarch.callbacks)
        self._saves_once = self._without_residuals = trainer.config.monarch.save_inner_optimizer == "once"
        """Whether the inner optimizer is saved once. As after healing, FP8's residuals then start at zero."""
        self.random: bytes | None = None
        """This rank's random state, as loaded."""
        self.trained: list[int] = []
        """``Shards.trained``, as loaded. Only checkpoints of 0.2.0 and later have it."""

    def expect(self, manifest: RankManifest, with_data_position: bool, names: Iterable[str]) -> None:
        """Limit ``state_dict`` to the entries to load from a checkpoint with this manifest and these keys."""
        self._with_data_position, self._without_residuals = with_data_position, False
        self._with_ends = f"{REPLICA}.batches.ended" in names
        self._with_trained = f"{REPLICA}.trained" in names
        # Random state is per rank, so it is not restored if the number of ranks has changed.
        self._same_ranks = manifest.ranks == dist.get_world_size()
        self._callbacks = any(name.startswith(f"{REPLICA}.callbacks") for name in names)
        if self._trainer.membership is not None:
            self._trainer.membership.sync.expect(names)

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        if self._same_ranks:
            state["random"] = {f"rank_{dist.get_rank()}": random_state()}
        if self._callbacks:
            state["callbacks"] = self._trainer.callbacks.state_dict()
        if (membership := self._trainer.membership) is not None:
            state |= {"manager": membership.manager.state_dict(), "sync": membership.sync.state_dict()}
            if self._without_residuals:
                state["sync"] = {name: each for name, each in state["sync"].items() if not name.startswith(RESIDUAL)}
            if self._with_data_position:
                state["batches"] = membership.seen.state_dict()
                if self._with_trained:
                    state["trained"] = membership.batches.trained()
                if not self._with_ends:
                    state["batches"].pop("ended", None)
                elif membership.seen.finite:
                    state["sources"] = self._sources()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._same_ranks:
            self.random = state["random"][f"rank_{dist.get_rank()}"]
        if self._callbacks:
            self._trainer.callbacks.load_state_dict(state["callbacks"])
        # A learning-rate factor from a callback persists, even if the run is resumed without callbacks.
        self._callbacks = bool(self._trainer.config.monarch.callbacks) or self._trainer.callbacks.lr_factor != 1.0
        if (membership := self._trainer.membership) is not None:
            if self._with_data_position:
                if membership.seen.finite and state.get("sources") != self._sources():
                    state["batches"].pop("ended", None)  # shards that had ended may have new data
                membership.seen.load_state_dict(state["batches"])
                self.trained = state.get("trained", [])
                if all(membership.seen.ended):
                    self._trainer.set_last_step(self._trainer.step, interrupted=self._trainer.end_was_forced)
            membership.manager.load_state_dict(state["manager"])
            membership.sync.load_state_dict(state["sync"])
        # Later checkpoints hold everything.
        self._without_residuals = self._saves_once
        self._same_ranks = self._with_data_position = self._with_ends = self._with_trained = True

    def _sources(self) -> str:
        """Return a text that changes when sources or files are added."""
        texts = getattr(self._trainer.dataloader, "texts", None)
        grown = [each.fingerprint for each in (texts.corpora if texts else ()) if each is not None and each.has_grown]
        return repr(installed.titan_options(self._trainer.config).data.sources) + "".join(grown)


def random_state() -> bytes:
    """Return the pickled state of every random number generator of this process."""
    state = {"torch": torch.get_rng_state(), "python": random.getstate(), "numpy": numpy.random.get_state()}
    if (accelerator := upstream.accelerator()) is not None:
        state["device"] = torch.get_device_module(accelerator).get_rng_state()
    return pickle.dumps(state)


def set_random_state(saved: bytes) -> None:
    """Restore the generators from the result of ``random_state``."""
    state = pickle.loads(saved)
    torch.set_rng_state(state["torch"])
    random.setstate(state["python"])
    numpy.random.set_state(state["numpy"])
    if (accelerator := upstream.accelerator()) is not None and "device" in state:
        torch.get_device_module(accelerator).set_rng_state(state["device"])
