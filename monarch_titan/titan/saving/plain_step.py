"""A step in TorchTitan's own layout: one folder in PyTorch's distributed format, without manifests.

Our steps have the same entries for model, optimizer and schedule. So a step of either kind can be described as one of
the other by a new ``.metadata`` and one small file, and no tensor is read or written.
"""

from __future__ import annotations

import functools
import pickle
import warnings
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata

from monarch_titan import upstream
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically
from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader, load_alone

METADATA = ".metadata"

ADDED = "added.distcp"
"""The file of the values that ``describe`` adds."""


class StepEntries:
    """The entries of a step's folder, of TorchTitan's or ours. Reading them may raise any error of a damaged file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._reader = CheckpointReader(folder)

    @property
    def _metadata(self) -> Metadata:
        return self._reader.read_metadata()

    def keys(self) -> list[str]:
        """Return the dotted names of all entries."""
        return list(self._metadata.state_dict_metadata)

    def state(self, name: str) -> dict[str, Any]:
        """Return the state that the checkpointer has saved under a name, with its nesting. Empty if there is none."""
        stored = self._metadata.state_dict_metadata
        flat = {key: _template(entry) for key, entry in stored.items() if key.startswith(f"{name}.")}
        if not flat:
            return {}
        load_alone(flat, self._reader)
        return upstream.nested(flat, self._metadata.planner_data)[name]

    @functools.cached_property
    def step(self) -> int:
        """The steps that were trained."""
        return int(self.state("train_state")["step"])

    def short_file(self) -> str:
        """Return the name of a file that is missing or too short for its entries, or an empty string."""
        ends: dict[str, int] = {}
        for place in self._metadata.storage_data.values():
            ends[place.relative_path] = max(ends.get(place.relative_path, 0), place.offset + place.length)
        for name, end in sorted(ends.items()):
            status = shared_files.read(self.folder / name, Path.stat)
            if status is None or status.st_size < end:
                return name
        return ""

    def describe(
        self, target: Path, keeps: Callable[[str], bool], added: Mapping[str, Any], place: Callable[[Path], str]
    ) -> list[str]:
        """Make a new folder a checkpoint with some of these entries and further values. Returns the files it writes.

        Args:
            keeps: tells for a dotted name whether the new checkpoint has that entry.
            place: returns the path of one of these files for the new checkpoint: absolute, or relative to ``target``.
        """
        old = self._metadata
        placed = functools.cache(lambda name: place(self.folder / name))
        entries = {key: entry for key, entry in old.state_dict_metadata.items() if keeps(key)}
        paths = {key: path for key, path in (old.planner_data or {}).items() if key in entries}
        places = {
            index: replace(stored, relative_path=placed(stored.relative_path))
            for index, stored in old.storage_data.items()
            if index.fqn in entries
        }
        if added:
            new = _save_alone(added, target)
            entries |= new.state_dict_metadata
            paths |= new.planner_data
            places |= {index: replace(stored, relative_path=ADDED) for index, stored in new.storage_data.items()}
        described = replace(old, state_dict_metadata=entries, planner_data=paths, storage_data=places)
        write_atomically(target / METADATA, pickle.dumps(described))
        return [METADATA, ADDED] if added else [METADATA]


def _template(entry: object) -> torch.Tensor | None:
    if isinstance(entry, TensorStorageMetadata):
        return torch.empty(entry.size, dtype=entry.properties.dtype, device="cpu")
    return None


def _save_alone(state: Mapping[str, Any], target: Path) -> Metadata:
    """Write a state to the file ``ADDED``. Raises OSError."""
    scratch = target / "added"
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # about saving in a single process
            metadata = dcp.save(dict(state), checkpoint_id=scratch, no_dist=True)
    except dcp.CheckpointException as error:
        raise upstream.root_cause(error) from None
    (file,) = scratch.glob("*.distcp")
    file.rename(target / ADDED)
    (scratch / METADATA).unlink()
    scratch.rmdir()
    return metadata
