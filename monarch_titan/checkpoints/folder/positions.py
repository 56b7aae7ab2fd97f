"""Reads the data positions of all shards from a checkpoint.

Since format 3, each replica's checkpoint has the positions of all shards. Reading every replica's would cost the square
of the replicas, so the others are read only if the first lacks where they were.

The bytes on disk do grow with that square: 0.5 MB for each rank with 128 replicas.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint, steps_in
from monarch_titan.checkpoints.folder.step_files import (
    DATA_LAYOUT,
    CheckpointCorrupt,
    RankManifest,
    positions_path,
    read_manifest,
    read_manifests,
    read_options,
    read_positions,
    step_folder,
    verify,
)
from monarch_titan.control.data_positions import DataLedger

ByRank: TypeAlias = dict[int, dict[int, dict[int, Any]]]
"""Rank -> shard -> batches drawn -> state."""

Known: TypeAlias = dict[tuple[int, int], list[int]]
"""Rank and shard -> the batches drawn at each position that was read."""

Fetch: TypeAlias = Callable[[Path, list[str]], None]
"""Gets those of the named files that a replica's checkpoint still lacks."""


def ledger(
    folders: Sequence[Path], point: ResumePoint, fetch: Fetch = lambda step_dir, names: None, *, of_all: bool = False
) -> DataLedger:
    """Return the position of each shard at a checkpoint, or at its reader's last checkpoint before. Raises OSError.

    Args:
        folders: checkpoint folders of all possible replicas, in order; they need not exist.
        of_all: read every replica's. One may have trained uncommitted batches of another shard than its own.
    """
    by_reader: dict[int, ByRank] = {}
    known: Known = {}
    readers = range(min(len(folders), point.saved_replicas))
    for reader in sorted(readers, key=lambda reader: reader not in point.step_dirs):
        for step_dir, first in _usable_steps(folders[reader], point):
            shard = reader if first.replica is None else first.replica
            is_known = all(max(known.get((rank, shard), [-1])) >= first.batches for rank in range(first.ranks))
            if is_known and not of_all:
                break
            with contextlib.suppress(CheckpointCorrupt):
                by_reader[reader] = _read_unknown(step_dir, known, fetch)
                break
    return DataLedger.restored(by_reader)


def _usable_steps(folder: Path, point: ResumePoint) -> Iterator[tuple[Path, RankManifest]]:
    """Yield a replica's steps whose positions hold for a checkpoint, the newest first, each with its first manifest."""
    for step in sorted((step for step in steps_in(folder) if step <= point.step), reverse=True):
        step_dir = step_folder(folder, step)
        try:
            first = read_manifest(step_dir, 0)
        except CheckpointCorrupt:
            continue
        layout = first.replicas, first.ranks, read_options(step_dir).get(DATA_LAYOUT, 0)
        if layout != (point.saved_replicas, point.saved_ranks, point.data_layout):
            return
        # The start that saved ``point`` may have restarted the data. If not, its steps have these positions too.
        if first.start != point.start:
            return
        yield step_dir, first


def _read_unknown(step_dir: Path, known: Known, fetch: Fetch) -> ByRank:
    """Return the positions that are not ``known``, and add them there. Raises CheckpointCorrupt."""
    manifests = read_manifests(step_dir)
    names = [positions_path(step_dir, manifest.rank).name for manifest in manifests]
    fetch(step_dir, names)
    for manifest, name in zip(manifests, names, strict=True):
        verify(step_dir, manifest, name)
    found: ByRank = {}
    for rank in range(len(manifests)):
        for shard, states in read_positions(step_dir, rank).items():
            for batches, state in states.items():
                if batches not in known.setdefault((rank, shard), []):
                    known[rank, shard].append(batches)
                    found.setdefault(rank, {}).setdefault(shard, {})[batches] = state
    return found
