"""Reads a checkpoint's moving average in place of its weights."""

from __future__ import annotations

import dataclasses
import re
from collections import defaultdict
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata

from monarch_titan.errors import ConfigError
from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader, load_alone

ANY = "any"
"""Stands for the only average of a checkpoint."""

KEYS = (
    re.compile(r"ema\.state\.(?P<weight>.+)\.ema_params\.(?P<average>\w+)"),
    re.compile(r"(?P<average>average)\.(?P<weight>.+)"),
)
"""Those of TorchTitan's EMA, and of the manual's ``Average``."""

TIED = ("tok_embeddings.weight", "lm_head.weight")


class AverageReader(CheckpointReader):
    """A weight without an average, such as a frozen one or a buffer, stays as it is.

    Args:
        average: its name in the checkpoint, such as ``decay_0p999``, or ``ANY``.
        is_tied: whether the embedding is the output layer, whose average has only one of the two names.
    """

    def __init__(self, path: Path, average: str, *, is_tied: bool = False) -> None:
        super().__init__(path)
        self._average = average
        self._is_tied = is_tied
        self._averaged: Metadata | None = None

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        """Raises ConfigError if the checkpoint lacks the average."""
        if self._averaged is None:
            metadata = super().read_metadata(*args, **kwargs)
            keys = self._keys(metadata)
            names = defaultdict(list)
            for name, key in keys.items():
                names[key].append(name)
            places = {index: place for index, place in metadata.storage_data.items() if index.fqn not in keys}
            for index, place in metadata.storage_data.items():
                places |= {dataclasses.replace(index, fqn=name): place for name in names.get(index.fqn, ())}
            tensors = metadata.state_dict_metadata
            averages = {name: tensors[key] for name, key in keys.items()}
            self._averaged = dataclasses.replace(metadata, state_dict_metadata=tensors | averages, storage_data=places)
        return self._averaged

    def require_updated(self) -> None:
        """Raise ConfigError for an average that still has its initial zeros."""
        tensors = self.read_metadata().state_dict_metadata
        stored = ((name, tensors[name]) for name in self._keys(super().read_metadata()))
        sizes = {name: each.size for name, each in stored if isinstance(each, TensorStorageMetadata)}
        for name in sorted(sizes, key=lambda name: sizes[name].numel()):
            load_alone(state := {name: torch.empty(sizes[name])}, self)
            if state[name].any():
                return
        raise ConfigError(f"--ema must be omitted for {self.path}, whose average was never updated.")

    def _keys(self, metadata: Metadata) -> dict[str, str]:
        """Return the name of a weight -> the key of its average."""
        tensors = {key for key, each in metadata.state_dict_metadata.items() if isinstance(each, TensorStorageMetadata)}
        found: dict[str, dict[str, str]] = defaultdict(dict)
        for match in filter(None, (pattern.fullmatch(key) for key in tensors for pattern in KEYS)):
            found[match["average"]][match["weight"]] = match.string
        if not found:
            ways = "train with optim.ema.decays, or with the callback Average of docs/examples"
            raise ConfigError(f"--ema must be omitted for {self.path}, which has no moving average: {ways}.")
        name = next(iter(found)) if self._average == ANY and len(found) == 1 else self._average
        if name not in found:
            given = "none" if name == ANY else repr(name)
            raise ConfigError(f"--ema must name one of {', '.join(sorted(found))}, got {given}.")
        keys = found[name]
        if unknown := sorted(keys.keys() - tensors):
            raise ConfigError(f"--ema must be omitted for {self.path}: no saved weight has the name {unknown[0]}.")
        if self._is_tied and (shared := next((keys[each] for each in TIED if each in keys), "")):
            keys |= dict.fromkeys(tensors.intersection(TIED), shared)
        return keys
