"""Which checkpoint a whole run goes on from: the newest whose every file is as it was written.

Each replica has a folder of its own, with one folder a step, and each rank seals its files there once they are on the
disk::

    replica_1/checkpoint/step-40/.metadata  __0_0.distcp  __1_0.distcp     TorchTitan's
                                 data-0.pickle  data-1.pickle              ours: where the data that a rank read stood
                                 options.json                              ours: some options that it was trained with
                                 seal-0.json  seal-1.json                  ours, each written under another name first

    replica_1/model/step-60/                                               the last model alone, if asked for

A step that lacks a rank's seal was being written when the run was killed, and is never loaded. A seal has the size and
the SHA-256 of each file, and a hash of the global parameters, which are the same for a rank of all replicas: parts
of different runs are told apart by it.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
import os
import pickle
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.files import write_whole

MODELS = "model"
"""Folder of a replica with what is not for going on from."""

PARTIAL = "partial"
"""Folder in one of these, while a model is written."""

STEP = re.compile(r"step-(\d+)")
ASIDE = re.compile(r"_aside_\d+$")
"""End of the name of a folder with steps that were set aside."""


class CheckpointCorrupt(Exception):
    """A checkpoint that cannot be loaded; the message says why."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RankManifest:
    """What one rank says of its part of a checkpoint."""

    rank: int
    ranks: int
    """Ranks of the replica, each of which writes a seal."""
    replicas: int
    """``monarch.max_replicas``, among whom the data was divided."""
    outer_step: int
    state: str
    """Hash of the rank's global parameters."""
    batches: int
    """That the rank had drawn of its shard."""
    files: dict[str, tuple[int, str]]
    """Name -> size in bytes and SHA-256."""
    members: int = 0
    """Replicas that were there to save their part; 0 where that is not known."""

    @classmethod
    def of(cls, folder: Path, names: Sequence[str], **values: int | str) -> RankManifest:
        """Read the files back and hash them."""
        files = {name: ((folder / name).stat().st_size, _sha256(folder / name)) for name in names}
        return cls(files=files, **values)  # type: ignore[arg-type]

    def write(self, folder: Path) -> None:
        """Put it on the disk, whole or not at all."""
        write_whole(seal_path(folder, self.rank), json.dumps(dataclasses.asdict(self)))


@dataclass(frozen=True, kw_only=True, slots=True)
class ResumePoint:
    """The checkpoint to go on from."""

    step: int = 0
    """0: there is none, and training begins anew."""
    outer_step: int = 0
    replicas: list[int] = field(default_factory=list)
    """Those whose part is whole. The others heal from them."""
    saved_replicas: int = 0
    """``monarch.max_replicas`` when it was written."""
    saved_ranks: int = 0
    saved_members: int = 0
    """Replicas that were there when it was written; 0 where that is not known."""
    ignored: list[str] = field(default_factory=list)
    """What newer ones lack, a line each."""
    notes: list[str] = field(default_factory=list)
    """What follows from options that were changed since, a line each."""


def seal_path(folder: Path, rank: int) -> Path:
    """Where a rank's seal is in a step's folder."""
    return folder / f"seal-{rank}.json"


def positions_path(folder: Path, rank: int) -> Path:
    """Where a step's folder says where in the data a rank was."""
    return folder / f"data-{rank}.pickle"


def write_positions(folder: Path, rank: int, positions: dict[int, dict[int, Any]]) -> str:
    """Put on the disk what ``read_positions`` is to give; the name of the file, to be sealed."""
    path = positions_path(folder, rank)
    with path.open("wb") as file:
        pickle.dump(positions, file)
        file.flush()
        os.fsync(file.fileno())
    return path.name


def read_positions(folder: Path, rank: int) -> dict[int, dict[int, Any]]:
    """Shard -> batches drawn -> state of the dataloader there, of all that a rank read."""
    return pickle.loads(positions_path(folder, rank).read_bytes())


def write_options(folder: Path, options: dict[str, Any]) -> str:
    """Put on the disk what ``read_options`` is to give; the name of the file, to be sealed."""
    path = folder / "options.json"
    write_whole(path, json.dumps(options))
    return path.name


def read_options(folder: Path) -> dict[str, Any]:
    """The options that a step was trained with, by their full names; empty where they were not written."""
    try:
        return json.loads((folder / "options.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}


def step_folder(folder: Path, step: int) -> Path:
    """Where TorchTitan puts a step of a replica's folder."""
    return folder / f"step-{step}"


def newest(
    folders: Sequence[Path],
    step: int | None = None,
    since: float = 0.0,
    seals_of: Callable[[Path], list[RankManifest]] | None = None,
) -> ResumePoint:
    """The newest step that is whole for every replica that was there, else the newest that is for any, else step 0.

    A run that was killed while it saved lacks parts of one step. Where the one before lacks some, too, a replica could
    not save for longer, and the others' training is not given up for that.

    Args:
        folders: of all replicas, in order; they need not exist.
        step: the only one to look at, if given.
        since: leaves out what was written before this time, in seconds since the epoch.
        seals_of: gives the seals of a step's folder or raises Damaged; by default every file is read for it.
    """
    steps = sorted(set().union(*(_steps(folder, since) for folder in folders)), reverse=True)
    if step is not None:
        steps = [known for known in steps if known == step]
    ignored: list[str] = []
    partial: ResumePoint | None = None
    for candidate in steps:
        told = len(ignored)
        found = _whole(folders, candidate, ignored, seals_of or _verified)
        if found is None:
            continue
        there = min(found.saved_members or len(folders), len(folders))
        if len(found.replicas) >= there:
            return found
        if partial is not None:
            break
        partial = dataclasses.replace(found, ignored=list(ignored))
        if len(ignored) == told:
            ignored.append(f"step-{candidate}: saved by {len(found.replicas)} of {there} replicas")
    return partial or ResumePoint(ignored=ignored)


def newest_part(folders: Sequence[Path], step: int | None = None) -> tuple[Path | None, list[str]]:
    """One replica's folder of the step that ``newest`` gives, and why newer ones are not whole, a line each.

    Only that replica's files are read: for the model alone, one is as good as all.
    """
    damaged: dict[Path, CheckpointCorrupt] = {}

    def seals_of(part: Path) -> list[RankManifest]:
        if part in damaged:
            raise damaged[part]
        return _verified(part, read=False)

    while (found := newest(folders, step, seals_of=seals_of)).step:
        part = step_folder(folders[found.replicas[0]], found.step)
        try:
            _verified(part)
        except CheckpointCorrupt as damage:
            damaged[part] = damage
        else:
            return part, found.ignored
    return None, found.ignored


def _whole(
    folders: Sequence[Path], step: int, ignored: list[str], seals_of: Callable[[Path], list[RankManifest]]
) -> ResumePoint | None:
    """What is whole of one step; adds a line to ``ignored`` for each part that is there and is not."""
    groups: dict[tuple[tuple[int, str], ...], dict[int, RankManifest]] = {}
    for replica, folder in enumerate(folders):
        part = step_folder(folder, step)
        if not part.is_dir():
            continue
        try:
            seals = seals_of(part)
        except CheckpointCorrupt as damage:
            ignored.append(f"{folder.parent.name}/{folder.name}/{part.name}: {damage}")
            continue
        groups.setdefault(tuple((seal.outer_step, seal.state) for seal in seals), {})[replica] = seals[0]
    if not groups:
        return None
    # Parts of one run are equal; of two, those of more replicas count.
    agreed = max(groups.values(), key=len)
    for replica in sorted(set().union(*groups.values()) - set(agreed)):
        folder = folders[replica]
        ignored.append(f"{folder.parent.name}/{folder.name}/step-{step}: not of the same run as the others")
    seal = next(iter(agreed.values()))
    return ResumePoint(
        step=step,
        outer_step=seal.outer_step,
        replicas=sorted(agreed),
        saved_replicas=seal.replicas,
        saved_ranks=seal.ranks,
        saved_members=seal.members,
        ignored=list(ignored),
    )


def _verified(folder: Path, *, read: bool = True) -> list[RankManifest]:
    """The seals of all ranks, every file of theirs compared, or only its size. Raises Damaged."""
    first = read_seal(folder, 0)
    seals = [first, *(read_seal(folder, rank) for rank in range(1, first.ranks))]
    for seal in seals:
        for name in seal.files:
            _verify(folder, seal, name, read=read)
    return seals


def _verify(folder: Path, seal: RankManifest, name: str, *, read: bool = True) -> None:
    """Raise Damaged unless a file is as it was sealed."""
    path, (size, sha256) = folder / name, seal.files.get(name, (-1, ""))
    try:
        same = path.stat().st_size == size and (not read or _sha256(path) == sha256)
    except OSError as error:
        raise CheckpointCorrupt(f"{name} cannot be read ({error.strerror})") from error
    if not same:
        raise CheckpointCorrupt(f"{name} is not as it was written")


def newest_worth_keeping(folders: Sequence[Path]) -> Path | None:
    """The newest step that a run which begins anew would write over and that took training to get, if there is one.

    That is a state that was whole once, or a model that was saved alone: half of what a killed run was writing is not.
    """
    steps = [(step, step_folder(folder, step)) for folder in folders for step in _steps(folder)]
    return next((part for _, part in sorted(steps, reverse=True) if _sealed(part) or is_model(part)), None)


def is_model(folder: Path) -> bool:
    """Whether a step's folder has a whole model and no state of the training."""
    if any(folder.glob("*.safetensors")):
        return True
    try:
        return b"train_state" not in (folder / ".metadata").read_bytes()
    except OSError:
        return False


def set_aside(folders: Sequence[Path], step: int, which: Callable[[Path], bool] = lambda _: True) -> list[str]:
    """Move steps that are newer than one out of the way of a run that goes on from there; where they are, a line each.

    Left among those that the run writes, they would be written over, or have TorchTitan take the new ones for the
    oldest and delete them.
    """
    told = []
    for folder in folders:
        newer = sorted(known for known in _steps(folder) if known > step and which(step_folder(folder, known)))
        if not newer:
            continue
        names = (folder.with_name(f"{folder.name}_aside_{number}") for number in itertools.count(1))
        aside = next(path for path in names if not path.exists())
        aside.mkdir()
        for known in newer:
            step_folder(folder, known).rename(step_folder(aside, known))
        steps = ", ".join(f"step-{known}" for known in newer)
        told.append(f"{folder.parent.name}/{folder.name}: {steps}, newer than step {step}, now in {aside.name}")
    return told


def saved_step(run: Path) -> int:
    """The newest step in a dump folder that some replica has saved to go on from, unread; 0 if there is none."""
    seals = run.glob(f"replica_*/**/step-*/{seal_path(Path(), 0)}")
    steps = [seal.parent for seal in seals if not ASIDE.search(seal.parents[1].name)]
    return max((int(match[1]) for step in steps if (match := STEP.fullmatch(step.name))), default=0)


def sealed_steps(folders: Iterable[Path]) -> list[int]:
    """All steps that some replica has saved to go on from, unread."""
    return sorted({step for folder in folders for step in _steps(folder) if _sealed(step_folder(folder, step))})


def ledger(folders: Sequence[Path], step: int) -> DataLedger:
    """Where all shards stood when a step was saved, or when their readers saved last before it.

    Args:
        folders: of all replicas that there can be, in order; they need not exist.
    """
    return DataLedger.restored({reader: _positions(folder, step) for reader, folder in enumerate(folders)})


def _positions(folder: Path, step: int) -> dict[int, dict[int, dict[int, Any]]]:
    """Rank -> shard -> batches drawn -> state, of the newest step up to this one that says so; of none empty."""
    for known in sorted((known for known in _steps(folder) if known <= step), reverse=True):
        part, found = step_folder(folder, known), {}
        try:
            for rank in range(read_seal(part, 0).ranks):
                _verify(part, read_seal(part, rank), positions_path(part, rank).name)
                found[rank] = read_positions(part, rank)
        except CheckpointCorrupt:
            continue
        return found
    return {}


def read_seal(folder: Path, rank: int) -> RankManifest:
    """A rank's seal of a step's folder. Raises Damaged."""
    path = seal_path(folder, rank)
    try:
        return RankManifest(**json.loads(path.read_text(encoding="utf-8")))
    except FileNotFoundError:
        raise CheckpointCorrupt(f"rank {rank} had not finished writing a full state") from None
    except (OSError, ValueError, TypeError) as error:
        raise CheckpointCorrupt(f"{path.name} cannot be read") from error


def _steps(folder: Path, since: float = 0.0) -> set[int]:
    if not folder.is_dir():
        return set()
    steps = {int(match[1]) for entry in folder.iterdir() if (match := STEP.fullmatch(entry.name))}
    return {step for step in steps if not since or _sealed(step_folder(folder, step)) >= since}


def _sealed(folder: Path) -> float:
    """When, in seconds since the epoch; 0 if it is not."""
    try:
        return seal_path(folder, 0).stat().st_mtime
    except FileNotFoundError:
        return 0.0


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
