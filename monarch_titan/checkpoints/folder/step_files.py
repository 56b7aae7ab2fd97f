"""The files of a checkpoint: their names, their manifests and their verification.

Each replica has its own folder, with one subfolder per step. Each rank writes a manifest there once its
files are on disk::

    replica_1/checkpoint/step-40/.metadata  __0_0.distcp  __1_0.distcp     torch's format: each rank's own state
                                 __0_share0.distcp  __0_share1.distcp      the common state; hard links between replicas
                                 __0_0.positions                           its entries that resharding the data needs
                                 data-0.pickle  data-1.pickle              data positions of each rank, in all shards
                                 options.json                              some options, the version, the run's record
                                 config.toml  first_model.json             copies of the run's files
                                 data_manifest.json                        the files of the data
                                 assets/                                   the tokenizer's and the model's small files
                                 seal-0.json  seal-1.json                  manifests, written atomically

    replica_1/model/step-60/                                               final weights only, if requested

A step that lacks a rank's manifest was being written when the run was killed, and is never loaded. A manifest holds the
size and SHA-256 of each file, and a hash of the global parameters. That hash is equal for the same rank of all
replicas, so it distinguishes checkpoints written by different runs.

Only an absent file or a wrong content makes a checkpoint corrupt. After an I/O error, the functions here raise
``shared_files.UnreadablePath``.

What each format has added:

    2   the shares; the ``state`` in a manifest is a quicker checksum
    3   config.toml, first_model.json, data_manifest.json (with ``layouts``), the position in every shard, and the
        writing replica in each manifest
    4   assets/, keys below ``of_ranks``, __R_0.positions, the start and a checksum in each manifest, KEEP.spike,
        ``skips_incomplete`` in the data manifest, ``rank_layout`` in options.json, and ``replica.window_shard``,
        which is no longer written or read
    5   ``run`` in options.json, ``replica.uncounted``, and the tokens of each source in the positions of ``local_text``
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import pickle
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically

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

BORROWED = "borrowed_from"
"""A file with the path of TorchTitan's step, in a folder that only refers to that step. It lasts for one start."""

DATA_MANIFESTS = "data_manifests"
"""The folder of all data manifests, in the folder of the run."""

DATA_LAYOUT = "data_layout"
"""The key in a step's options that counts how often the run has resharded its data."""

PACKAGE_VERSION = "monarch_titan_version"
"""The key of the version that has saved the step."""

FINGERPRINTS = "data_fingerprints"
"""The key of the list with one fingerprint per source of ``local_text``."""

EOS_OF_MODEL = "eos_of_model"
"""The key of ``StartFacts.eos_of_model``."""

STEP = re.compile(r"step-(\d+)")

MISSING = "cannot be read (No such file or directory)"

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
    """The replica that wrote the checkpoint. None means the replica whose folder holds it."""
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
    return shared_files.exists(manifest_path(folder, 0))


def is_borrowed(folder: Path) -> bool:
    """Return whether a step's folder only refers to a step of TorchTitan's."""
    return shared_files.exists(folder / BORROWED)


def is_complete(folder: Path) -> bool:
    """Return whether all ranks have completed a step's folder."""
    try:
        ranks = read_manifest(folder, 0).ranks
    except CheckpointCorrupt:
        return False
    return {manifest_path(folder, rank).name for rank in range(ranks)} <= set(shared_files.names_in(folder))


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
    path = positions_path(folder, rank)
    if (content := shared_files.read_file(path)) is None:
        raise FileDamaged(path.name, MISSING)
    return pickle.loads(content)


def write_options(folder: Path, options: dict[str, Any]) -> str:
    """Write the training options. Returns the file name, for the manifest."""
    path = folder / OPTIONS
    write_atomically(path, json.dumps(options))
    return path.name


def read_options(folder: Path) -> dict[str, Any]:
    """Return the options that a step was trained with, by full name; empty if they were not saved."""
    try:
        return json.loads(shared_files.read_file(folder / OPTIONS) or b"")
    except ValueError:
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
    if (content := shared_files.read_file(path)) is None:
        raise CheckpointCorrupt(f"rank {rank} had not finished writing a full state")
    try:
        fields = json.loads(content)
        if "checksum" in fields and fields.pop("checksum") != _checksum(fields):
            raise FileDamaged(path.name, "has changed since it was written")
        return RankManifest(**fields)
    except (ValueError, TypeError) as error:
        raise CheckpointCorrupt(f"{path.name} cannot be read") from error


def read_manifests(folder: Path) -> list[RankManifest]:
    """Read the manifests of all ranks, which they write last. Raises CheckpointCorrupt."""
    first = read_manifest(folder, 0)
    return [first, *(read_manifest(folder, rank) for rank in range(1, first.ranks))]


def is_large(name: str) -> bool:
    """Return whether a file has tensors, or the positions of all shards.

    Hosts read and move these files, and the controller the others.
    """
    return name.endswith(".distcp") or is_positions(name)


def is_positions(name: str) -> bool:
    """Return whether a name is that of ``positions_path``."""
    return name.startswith("data-") and name.endswith(".pickle")


def is_model(folder: Path) -> bool:
    """Whether a step's folder holds complete weights but no training state."""
    if any(name.endswith(".safetensors") for name in shared_files.names_in(folder)):
        return True
    metadata = shared_files.read_file(folder / ".metadata")
    return metadata is not None and b"train_state" not in metadata


def is_half_written(folder: Path) -> bool:
    """Whether a step's folder holds the remains of a save. Damaged checkpoints and TorchTitan's do not count."""
    names = shared_files.read(folder, os.listdir)
    try:
        if names is None or is_complete(folder):
            return False
        if has_manifest(folder):
            read_manifest(folder, 0)
    except CheckpointCorrupt:
        return False
    if ".metadata" in names:
        return any(is_positions(name) or (name.startswith("__") and "_share" in name) for name in names)
    return all(name.startswith(("__", ".metadata")) for name in names)


def verified(
    folder: Path, *, read: bool | Callable[[str], bool] = True, hashes: Hashes | None = None
) -> list[RankManifest]:
    """Return all ranks' manifests after checking file sizes and hashes. Raises CheckpointCorrupt.

    Args:
        read: whether to check the hashes, or a function that tells it for the name of each file.
    """
    manifests = read_manifests(folder)
    files = [(manifest, name) for manifest in manifests for name in manifest.files]

    def check(file: tuple[RankManifest, str]) -> None:
        verify(folder, *file, read=read if isinstance(read, bool) else read(file[1]), hashes=hashes)

    with ThreadPoolExecutor() as pool:  # hashing releases the GIL
        list(pool.map(check, files))
    return manifests


def verify(folder: Path, manifest: RankManifest, name: str, *, read: bool = True, hashes: Hashes | None = None) -> None:
    """Raise FileDamaged unless a file matches its manifest."""
    size, sha256 = manifest.files.get(name, (-1, ""))
    hashes = {} if hashes is None else hashes

    def has_content(path: Path) -> bool:
        status = path.stat()
        key = status.st_dev, status.st_ino, sha256
        if status.st_nlink == 1 or key not in hashes:
            hashes[key] = _sha256(path)
        return hashes[key] == sha256

    same = shared_files.has_size(folder / name, size)
    if same and read:
        same = shared_files.read(folder / name, has_content)
    if not same:
        raise FileDamaged(name, MISSING if same is None else "has changed since it was written")


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
