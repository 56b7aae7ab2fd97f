"""The files of a checkpoint: their names, their manifests and their verification.

Each replica has its own folder, with one subfolder per step. Each rank writes a manifest there once its
files are on disk::

    replica_1/checkpoint/step-40/.metadata  __0_0.distcp  __1_0.distcp     torch's format: each rank's own state
                                 __0_share0.distcp  __0_share1.distcp      the common state; hard links between replicas
                                 __0_0.positions                           its entries that resharding the data needs
                                 data-0.pickle  data-1.pickle              data positions of each rank, in all shards
                                 options.json                              selected training options, and the version
                                 config.toml  first_model.json             copies of the run's files
                                 data_manifest.json                        the files of the data
                                 assets/                                   the tokenizer's and the model's small files
                                 seal-0.json  seal-1.json                  manifests, written atomically

    replica_1/model/step-60/                                               final weights only, if requested

A step that lacks a rank's manifest was being written when the run was killed, and is never loaded. A manifest holds the
size and SHA-256 of each file, and a hash of the global parameters. That hash is equal for the same rank of all
replicas, so it distinguishes checkpoints written by different runs.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import pickle
import re
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from monarch_titan.runtime.files import write_atomically

MODELS = "model"
"""A replica's folder for weights-only checkpoints, from which training cannot resume."""

PARTIAL = "partial"
"""Subfolder of ``MODELS`` that holds a model while it is being written."""

CONFIG = "config.toml"
"""The configuration of the last start."""
FIRST_MODEL = "first_model.json"
"""The identity of ``torchtitan.model``."""
DATA_FILES = "data_manifest.json"
"""A step's data manifest."""

OPTIONS = "options.json"

DATA_MANIFESTS = "data_manifests"
"""The folder of all data manifests, in the folder of the run."""

SKIP_DATA = "monarch.skip_data"
"""A key that a checkpoint's options have only if the checkpoint was written with this option set."""

DATA_LAYOUT = "data_layout"
"""The key in a step's options that counts how often the run has resharded its data."""

STEP = re.compile(r"step-(\d+)")

Hashes: TypeAlias = dict[tuple[int, int, str], str]
"""The hashes of the files that were read, so that a file with several links is read once."""


class CheckpointCorrupt(Exception):
    """A checkpoint that cannot be loaded; the message says why."""


class FileDamaged(CheckpointCorrupt):
    """A file does not match its manifest."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name = name

    def __str__(self) -> str:
        return " ".join(self.args)


def damaged_file(error: BaseException | None) -> str:
    """Return the file of a ``FileDamaged``, which a user's trainer may have wrapped; else an empty string."""
    while error is not None and not isinstance(error, FileDamaged):
        error = error.__cause__
    return "" if error is None else error.name


@dataclass(frozen=True, kw_only=True, slots=True)
class RankManifest:
    """Describes one rank's files in a checkpoint."""

    rank: int
    ranks: int
    """Number of ranks in the replica. Each writes a manifest."""
    replicas: int
    """``monarch.max_replicas``, the number of data shards."""
    outer_step: int
    state: str
    """Hash of the rank's global parameters; empty without fault tolerance."""
    batches: int
    """Batches that the rank had drawn from its shard."""
    files: dict[str, tuple[int, str]] = dataclasses.field(default_factory=dict)
    """Name -> size in bytes and SHA-256."""
    members: int = 0
    """Number of replicas expected to save this step; 0 if unknown."""
    within_window: bool = False
    """Whether training ended before the outer step, so that the parameters are this replica's own."""
    replica: int | None = None
    """The replica that wrote the checkpoint. None, before format 3, means the replica whose folder holds it."""
    start: str = ""
    """The id of the start that wrote it; empty before format 4."""

    def with_files(
        self, folder: Path, names: Sequence[str], hashed: Mapping[str, tuple[int, str]] = {}
    ) -> RankManifest:
        """Return the manifest with the named files, which are read, and with those that are already ``hashed``."""
        files = {name: ((folder / name).stat().st_size, _sha256(folder / name)) for name in names}
        return dataclasses.replace(self, files={**files, **hashed})

    def write(self, folder: Path) -> None:
        """Write the manifest atomically, with a checksum of its own."""
        fields = dataclasses.asdict(self)
        write_atomically(manifest_path(folder, self.rank), json.dumps(fields | {"checksum": _checksum(fields)}))


def _checksum(fields: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:16]


def manifest_path(folder: Path, rank: int) -> Path:
    """Return the path of a rank's manifest in a step's folder."""
    return folder / f"seal-{rank}.json"


def has_manifest(folder: Path) -> bool:
    """Return whether rank 0 has completed a step's folder. Nothing is written into it afterwards."""
    return manifest_path(folder, 0).exists()


def positions_path(folder: Path, rank: int) -> Path:
    """Return the path of a rank's data positions in a step's folder."""
    return folder / f"data-{rank}.pickle"


def write_positions(folder: Path, rank: int, positions: dict[int, dict[int, Any]]) -> str:
    """Write a rank's data positions. Returns the file name, for the manifest."""
    path = positions_path(folder, rank)
    path.unlink(missing_ok=True)  # it may be a link to the file of another folder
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
    path = folder / OPTIONS
    write_atomically(path, json.dumps(options))
    return path.name


def read_options(folder: Path) -> dict[str, Any]:
    """Return the options that a step was trained with, by full name; empty if they were not saved."""
    try:
        return json.loads((folder / OPTIONS).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}


def step_folder(folder: Path, step: int) -> Path:
    """Return the folder in which TorchTitan saves a step."""
    return folder / f"step-{step}"


def step_of(step_dir: Path) -> int:
    """Return the step of a folder that ``step_folder`` has named."""
    return int(step_dir.name.removeprefix("step-"))


def read_manifest(folder: Path, rank: int) -> RankManifest:
    """Read a rank's manifest from a step's folder. Raises CheckpointCorrupt."""
    path = manifest_path(folder, rank)
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        if "checksum" in fields and fields.pop("checksum") != _checksum(fields):
            raise FileDamaged(path.name, "has changed since it was written")
        return RankManifest(**fields)
    except FileNotFoundError:
        raise CheckpointCorrupt(f"rank {rank} had not finished writing a full state") from None
    except (OSError, ValueError, TypeError) as error:
        raise CheckpointCorrupt(f"{path.name} cannot be read") from error


def read_manifests(folder: Path) -> list[RankManifest]:
    """Read the manifests of all ranks, which they write last. Raises CheckpointCorrupt."""
    first = read_manifest(folder, 0)
    return [first, *(read_manifest(folder, rank) for rank in range(1, first.ranks))]


def is_large(name: str) -> bool:
    """Return whether a file has tensors. Hosts read and move these files, and the controller the others."""
    return name.endswith(".distcp")


def is_model(folder: Path) -> bool:
    """Whether a step's folder holds complete weights but no training state."""
    if any(folder.glob("*.safetensors")):
        return True
    try:
        return b"train_state" not in (folder / ".metadata").read_bytes()
    except OSError:
        return False


def is_half_written(folder: Path) -> bool:
    """Whether a step's folder holds the remains of a save. Damaged checkpoints and TorchTitan's do not count."""
    try:
        ranks = read_manifest(folder, 0).ranks if has_manifest(folder) else 1
        if all(manifest_path(folder, rank).exists() for rank in range(ranks)):
            return False
        if (folder / ".metadata").exists():
            return any(folder.glob("data-*.pickle")) or any(folder.glob("__*_share*"))
        return all(path.name.startswith(("__", ".metadata")) for path in folder.iterdir())
    except (CheckpointCorrupt, OSError):
        return False


def verified(folder: Path, *, read: bool = True, hashes: Hashes | None = None) -> list[RankManifest]:
    """Return all ranks' manifests after checking file sizes and, with ``read``, hashes. Raises CheckpointCorrupt."""
    manifests = read_manifests(folder)
    files = [(manifest, name) for manifest in manifests for name in manifest.files]
    with ThreadPoolExecutor() as pool:  # hashing releases the GIL
        list(pool.map(lambda file: verify(folder, *file, read=read, hashes=hashes), files))
    return manifests


def verify(folder: Path, manifest: RankManifest, name: str, *, read: bool = True, hashes: Hashes | None = None) -> None:
    """Raise FileDamaged unless a file matches its manifest."""
    path = folder / name
    size, sha256 = manifest.files.get(name, (-1, ""))
    try:
        status = path.stat()
        hashes = {} if hashes is None else hashes
        key = status.st_dev, status.st_ino, sha256
        same = status.st_size == size
        if same and read and (status.st_nlink == 1 or key not in hashes):
            hashes[key] = _sha256(path)
        same = same and (not read or hashes[key] == sha256)
    except OSError as error:
        raise FileDamaged(name, f"cannot be read ({error.strerror})") from error
    if not same:
        raise FileDamaged(name, "has changed since it was written")


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
