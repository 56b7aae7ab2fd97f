"""The files of a checkpoint: their names, their manifests and their verification.

Each replica has its own folder, with one subfolder per step. Each rank writes a manifest (a *seal*) there once its
files are on disk::

    replica_1/checkpoint/step-40/.metadata  __0_0.distcp  __1_0.distcp     torch's format: each rank's own state
                                 __0_share0.distcp  __0_share1.distcp      the common state; hard links between replicas
                                 data-0.pickle  data-1.pickle              data positions of each rank
                                 options.json                              selected training options
                                 seal-0.json  seal-1.json                  manifests, written atomically

    replica_1/model/step-60/                                               final weights only, if requested

A step that lacks a rank's manifest was being written when the run was killed, and is never loaded. A manifest holds the
size and SHA-256 of each file, and a hash of the global parameters. That hash is equal for the same rank of all
replicas, so it distinguishes parts written by different runs.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import pickle
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from monarch_titan.runtime.files import write_atomically

MODELS = "model"
"""A replica's folder for weights-only checkpoints, from which training cannot continue."""

PARTIAL = "partial"
"""Subfolder of ``MODELS`` that holds a model while it is being written."""

STEP = re.compile(r"step-(\d+)")

Hashes: TypeAlias = dict[tuple[int, int, int, str], str]
"""The hashes of the files that were read, so that a file with several links is read once."""


class CheckpointCorrupt(Exception):
    """A checkpoint that cannot be loaded; the message says why."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RankManifest:
    """Describes one rank's part of a checkpoint."""

    rank: int
    ranks: int
    """Number of ranks in the replica. Each writes a manifest."""
    replicas: int
    """``monarch.max_replicas``, the number of data shards."""
    outer_step: int
    state: str
    """Hash of the rank's global parameters."""
    batches: int
    """Batches that the rank had drawn from its shard."""
    files: dict[str, tuple[int, str]]
    """Name -> size in bytes and SHA-256."""
    members: int = 0
    """Number of replicas expected to save a part; 0 if unknown."""
    within_window: bool = False
    """Whether training ended before the outer step, so that the parameters are this replica's own."""

    @classmethod
    def of(cls, folder: Path, names: Sequence[str], **values: Any) -> RankManifest:
        """Read the named files and hash them. ``files`` may list further ones, whose hashes are known."""
        files = {name: ((folder / name).stat().st_size, _sha256(folder / name)) for name in names}
        return cls(**values | {"files": files | values.get("files", {})})

    def write(self, folder: Path) -> None:
        """Write the manifest atomically."""
        fields = dataclasses.asdict(self)
        if not self.within_window:
            del fields["within_window"]  # 0.1.0 rejects a manifest with this key
        write_atomically(manifest_path(folder, self.rank), json.dumps(fields))


def manifest_path(folder: Path, rank: int) -> Path:
    """Return the path of a rank's manifest in a step's folder."""
    return folder / f"seal-{rank}.json"


def positions_path(folder: Path, rank: int) -> Path:
    """Return the path of a rank's data positions in a step's folder."""
    return folder / f"data-{rank}.pickle"


def write_positions(folder: Path, rank: int, positions: dict[int, dict[int, Any]]) -> str:
    """Write a rank's data positions. Returns the file name, for the manifest."""
    path = positions_path(folder, rank)
    with path.open("wb") as file:
        pickle.dump(positions, file)
        file.flush()
        os.fsync(file.fileno())
    return path.name


def read_positions(folder: Path, rank: int) -> dict[int, dict[int, Any]]:
    """Return shard -> batches drawn -> dataloader state, for all shards that a rank read."""
    return pickle.loads(positions_path(folder, rank).read_bytes())


def write_options(folder: Path, options: dict[str, Any]) -> str:
    """Write the training options. Returns the file name, for the manifest."""
    path = folder / "options.json"
    write_atomically(path, json.dumps(options))
    return path.name


def read_options(folder: Path) -> dict[str, Any]:
    """Return the options that a step was trained with, by full name; empty if they were not saved."""
    try:
        return json.loads((folder / "options.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}


def step_folder(folder: Path, step: int) -> Path:
    """Return the folder in which TorchTitan saves a step."""
    return folder / f"step-{step}"


def read_manifest(folder: Path, rank: int) -> RankManifest:
    """Read a rank's manifest from a step's folder. Raises CheckpointCorrupt."""
    path = manifest_path(folder, rank)
    try:
        return RankManifest(**json.loads(path.read_text(encoding="utf-8")))
    except FileNotFoundError:
        raise CheckpointCorrupt(f"rank {rank} had not finished writing a full state") from None
    except (OSError, ValueError, TypeError) as error:
        raise CheckpointCorrupt(f"{path.name} cannot be read") from error


def verified(folder: Path, *, read: bool = True, hashes: Hashes | None = None) -> list[RankManifest]:
    """Return all ranks' manifests after checking file sizes and, with ``read``, hashes. Raises CheckpointCorrupt."""
    first = read_manifest(folder, 0)
    manifests = [first, *(read_manifest(folder, rank) for rank in range(1, first.ranks))]
    files = [(manifest, name) for manifest in manifests for name in manifest.files]
    with ThreadPoolExecutor() as pool:  # hashing releases the GIL
        list(pool.map(lambda file: verify(folder, *file, read=read, hashes=hashes), files))
    return manifests


def verify(folder: Path, manifest: RankManifest, name: str, *, read: bool = True, hashes: Hashes | None = None) -> None:
    """Raise CheckpointCorrupt unless a file matches its manifest."""
    path, (size, sha256) = folder / name, manifest.files.get(name, (-1, ""))
    try:
        status, hashes = path.stat(), {} if hashes is None else hashes
        key = status.st_dev, status.st_ino, status.st_mtime_ns, sha256
        if (same := status.st_size == size) and read and (status.st_nlink == 1 or key not in hashes):
            hashes[key] = _sha256(path)
        same = same and (not read or hashes[key] == sha256)
    except OSError as error:
        raise CheckpointCorrupt(f"{name} cannot be read ({error.strerror})") from error
    if not same:
        raise CheckpointCorrupt(f"{name} has changed since it was written")


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
