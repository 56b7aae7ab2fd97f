"""The weights in a folder of torch's checkpoint format, judged by its entries. The folder may have no record."""

from __future__ import annotations

import re
from collections.abc import Sequence

import torch
from torch.distributed.checkpoint import CheckpointException, Metadata, TensorStorageMetadata

from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader, load_alone

WEIGHT = re.compile(r"\.([^.]*(weight|bias)[^.]*|sinks|w[123](_[A-Z]+)?)$")
"""Matches the names of TorchTitan's parameters and routing biases, but not those of its caches and counters."""

OPTIMIZER_STATE = "optimizer.state."


def optimized_weights(metadata: Metadata) -> set[str]:
    """Return the parameters that have the state of an optimizer. A tied weight has it under only one of its names."""
    keys = (
        key.removeprefix(OPTIMIZER_STATE) for key in metadata.state_dict_metadata if key.startswith(OPTIMIZER_STATE)
    )
    return {key.rpartition(".")[0] for key in keys}


def trained_weights(metadata: Metadata) -> list[str]:
    """Return the model's tensors that surely hold a result of training, also those that were frozen since."""
    optimized = optimized_weights(metadata)
    paths = metadata.planner_data or {}
    return [
        key
        for key, entry in metadata.state_dict_metadata.items()
        # The model's entries are flat. Those of the optimizer, or of any other object, are nested.
        if isinstance(entry, TensorStorageMetadata) and len(paths.get(key, [key])) == 1
        if key in optimized or WEIGHT.search(key)
    ]


def have_equal_values(reader: CheckpointReader, names: Sequence[str]) -> bool:
    """Read some stored tensors of one shape, and return whether they are equal. Raises CheckpointException."""
    first, *others = _read(reader, names)
    return all(torch.equal(first, other) for other in others)


def is_trained(folder: str) -> bool:
    """Return whether a folder's last norm has moved from its initial value, unlike that of a seed checkpoint."""
    try:
        (norm,) = _read(CheckpointReader(folder), ["norm.weight"])
        return not (norm.eq(1).all() or norm.eq(0).all())  # that of Qwen3.5 is added to 1
    except (Exception, CheckpointException):  # noqa: BLE001 (another kind of model, or damage that is reported later)
        return False


def _read(reader: CheckpointReader, names: Sequence[str]) -> list[torch.Tensor]:
    entries = reader.read_metadata().state_dict_metadata
    tensors = {}
    for name in names:
        entry = entries[name]
        assert isinstance(entry, TensorStorageMetadata)
        tensors[name] = torch.empty(entry.size, dtype=entry.properties.dtype)
    load_alone(tensors, reader)
    return list(tensors.values())
