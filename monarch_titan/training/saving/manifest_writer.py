"""The files that make a step's folder enough to resume from, and the manifest that completes it."""

from __future__ import annotations

import pickle
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from monarch_titan.checkpoints.folder.assets import ASSETS, asset_files
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import (
    CONFIG,
    DATA_FILES,
    FIRST_MODEL,
    RankManifest,
    write_options,
    write_positions,
)
from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import sync_paths, write_atomically
from monarch_titan.titan.text.local_text import MANIFEST
from monarch_titan.training.saving.rank_files import WrittenFile

LoaderStates: TypeAlias = dict[int, dict[int, Any]]
"""Shard -> batches drawn -> state of one rank's dataloader."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CapturedValues:
    """A rank's values at the step of a checkpoint, besides its tensors."""

    manifest: RankManifest
    """Without files."""
    loader_states: bytes
    """The pickled ``LoaderStates`` that the rank has."""
    committed: Sequence[int]
    """Shard -> batches in the global parameters."""


class ManifestWriter:
    """Completes the checkpoints of one rank.

    Args:
        run: the run's folder.
        options: the run's options, as checkpoints record them.
        known: the data positions that the controller has sent.
    """

    def __init__(self, run: Path, options: dict[str, Any], known: KnownPositions, rank: int = 0) -> None:
        self._run = run
        self._options = options
        self._known = known
        self._run_files = _read_run_files(RunFolder(run), options) if rank == 0 else {}
        self._last: LoaderStates = {}

    def collect(self, capture: CapturedValues, offered: Sequence[bytes]) -> list[Any]:
        """Gather the positions for ``write``, and return the committed one of each shard.

        Args:
            offered: the pickled ``LoaderStates`` of the rank's peers.
        """
        self._last = self._all_shards(capture, offered)
        known = ((self._last.get(shard, {}), count) for shard, count in enumerate(capture.committed))
        return [states[max(drawn)] for states, count in known if (drawn := [each for each in states if each <= count])]

    def write(self, folder: Path, capture: CapturedValues, files: Sequence[WrittenFile], record: RunRecord) -> None:
        """Write the remaining files and then the manifest. All of it is durable on return. Raises OSError.

        Args:
            files: the rank's data files.
        """
        manifest = capture.manifest
        names = [write_positions(folder, manifest.rank, self._last)]
        if manifest.rank == 0:
            names += [
                ".metadata",
                write_options(folder, self._options | record.as_options()),
                *self._write_run_files(folder),
            ]
            sync_paths(*(each for each in folder.parents if each.is_relative_to(self._run)))  # some may be new
        sync_paths(folder)  # after a crash, a manifest must not exist without its files
        manifest.with_files(folder, names, {file.name: (file.size, file.sha256) for file in files}).write(folder)

    def _all_shards(self, capture: CapturedValues, offered: Sequence[bytes]) -> LoaderStates:
        """Add the committed position of each shard that others read, or else the closest one before it."""
        loader_states = pickle.loads(capture.loader_states)
        others = [self._last, *map(pickle.loads, offered)]
        for shard, count in enumerate(capture.committed):
            found = self._known.of(shard)
            for each in others:
                found |= each.get(shard, {})
            if closest := max((drawn for drawn in found if drawn <= count), default=0):
                loader_states.setdefault(shard, {}).setdefault(closest, found[closest])
        return loader_states

    def _write_run_files(self, folder: Path) -> list[str]:
        """Write the run's files, such as its configuration, into a step's folder, and return their names.

        Each step gets its own duplicates. With hard links, one damaged byte would make all steps unusable.
        """
        shutil.rmtree(folder / ASSETS, ignore_errors=True)  # of a save that was killed
        for name, content in self._run_files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            write_atomically(folder / name, content)
        sync_paths(*folder.glob(f"{ASSETS}/**/"))
        return list(self._run_files)


def _read_run_files(run: RunFolder, options: dict[str, Any]) -> dict[str, bytes]:
    """Return the run's files that each step has, by their names there."""
    shared_files.refresh(run.assets)
    config = run.started_config if shared_files.exists(run.started_config) else run.config
    paths = {CONFIG: config, FIRST_MODEL: run.first_model, **asset_files(run.assets)}
    if MANIFEST in options:
        paths[DATA_FILES] = run.data_manifests / options[MANIFEST]
    contents = {name: shared_files.read_file(path) for name, path in paths.items()}
    return {name: each for name, each in contents.items() if each is not None}  # a missing one prevents no checkpoint
