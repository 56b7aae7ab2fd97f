"""Positions of TorchTitan 0.3's dataloader in a Hugging Face dataset, for ``GrainDataLoader``.

Both divide the documents among the readers alike, and read the first epoch in the stored order. 0.3 has saved the rest
of a reader's current document as tokens, for which Grain's state has no place. So that document begins again.
"""

from __future__ import annotations

import pickle
from collections.abc import Mapping
from typing import Any

from torchtitan.components.checkpointer import DATALOADER
from torchtitan.components.data import GrainDataLoader

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.reader_keys import RANK, readers_in
from monarch_titan.errors import ConfigError
from monarch_titan.titan import moved_names
from monarch_titan.titan.saving.checkpoint_reader import load_alone
from monarch_titan.titan.v4 import datasets
from monarch_titan.titan.v4.from_v3 import epochs

SHARED_DATASETS = ("c4", "c4_validation", "c4_test")
"""Those that TorchTitan itself defines in both releases. A user's may be filtered or shuffled in only one of them."""

NOTE = "each data-parallel rank begins its current document again"

BETWEEN_DOCUMENTS = {
    "elements_from_buffer_after_checkpoint": 0,
    "index_for_rng": 0,
    "has_remainder": False,
    "remainder_offset": 0,
    "finished": False,
}
"""The values in Grain's state while no document is being packed."""


def require_position(previous: Mapping[str, Any], loader: Any) -> None:
    """Raise ConfigError unless a ``GrainDataLoader.Config`` can continue a checkpoint of 0.3 with these options."""
    name, _ = datasets.name_and_path(loader)
    if "dataloader.dataset" not in previous:
        raise lost_position("that was saved without this package")
    if name not in SHARED_DATASETS:
        raise lost_position("of your own")
    if previous.get("dataloader.num_workers"):
        raise lost_position("that was read with dataloader.num_workers")
    if loader.shuffle or getattr(loader, "balancer", None):
        raise lost_position("with dataloader.shuffle or a balancer")


def lost_position(case: str) -> ConfigError:
    return ConfigError(
        "checkpoint.exclude_from_loading must contain 'dataloader' to resume this checkpoint of TorchTitan 0.3, "
        f"because {moved_names.release().name} cannot read its position in a Hugging Face dataset {case}: set it to "
        "['dataloader'] for one start, which reads the data from its beginning, or finish the run on TorchTitan 0.3.",
        option="checkpoint.exclude_from_loading",
    )


def load_position(loader: Any, reader: Any) -> bool:
    """Load a checkpoint's position into a ``GrainDataLoader`` if it is one of 0.3, and return whether it was."""
    keys = reader.read_metadata().state_dict_metadata
    if not isinstance(loader, GrainDataLoader) or f"{DATALOADER}.version" in keys:
        return False
    if f"{DATALOADER}.world_size" not in keys:
        return False
    state = {DATALOADER: {"world_size": 0} | {f"{RANK}{each}": b"" for each in readers_in(loader.state_dict())}}
    load_alone(state, reader)
    loader.load_state_dict(state[DATALOADER])
    return True


def accept_positions_of_0_3() -> None:
    """Let each ``GrainDataLoader`` load them: a replica also rewinds to them, and takes over shards at them."""
    original = GrainDataLoader.load_state_dict
    if original.__module__ == __name__:
        return
    epochs.continue_shuffled_epochs()

    def load_state_dict(self: Any, state_dict: dict[str, Any]) -> None:
        if "world_size" in state_dict and "version" not in state_dict:
            state_dict = _migrated(state_dict, self.state_dict())
        original(self, state_dict)

    GrainDataLoader.load_state_dict = load_state_dict


def _migrated(old: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
    (key,) = (f"{RANK}{each}" for each in readers_in(own))
    (position,) = upstream.dataset_states(pickle.loads(old[key]))
    return own | {"dp_world_size": old["world_size"], key: _at_document(own[key], position)}


def _at_document(state: dict[str, Any], position: dict[str, Any]) -> dict[str, Any]:
    """Return the state of one of Grain's iterators, and of those that it reads, at the first unfinished document."""
    has_rest = bool(position["inputs_buffer"])
    if "hf" in state:
        data = position["data"]
        return {"epoch": data["epoch"], "hf": pickle.dumps(upstream.before_last_row(data) if has_rest else data)}
    if "next_index" in state:
        return {"next_index": epochs.index_in(position["epoch"], position["sample_idx"] - has_rest)}
    result: dict[str, Any] = {}
    for name, value in state.items():
        if name == "remainder_slices":
            result[name] = dict.fromkeys(value, (-1, -1))
        elif name in BETWEEN_DOCUMENTS:
            result[name] = BETWEEN_DOCUMENTS[name]
        else:
            result[name] = _at_document(value, position)
    return result
