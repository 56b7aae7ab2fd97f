"""Selects the checkpoint that a run continues from: the newest one whose files are all intact."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import re
import tomllib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.folder.checkpoint_files import (
    STEP,
    CheckpointCorrupt,
    RankManifest,
    manifest_path,
    positions_path,
    read_manifest,
    read_options,
    read_positions,
    step_folder,
    verified,
    verify,
)

ASIDE = re.compile(r"_aside_\d+$")
"""Suffix of the folders that ``set_aside`` creates."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ResumePoint:
    """The checkpoint to continue from."""

    step: int = 0
    """Step of the checkpoint; 0 if there is none and training starts from scratch."""
    outer_step: int = 0
    replicas: list[int] = field(default_factory=list)
    """Replicas whose part is intact. The others heal from them."""
    saved_replicas: int = 0
    """``monarch.max_replicas`` when the checkpoint was written."""
    saved_ranks: int = 0
    saved_members: int = 0
    """Number of replicas present when the checkpoint was written; 0 if unknown."""
    ignored: list[str] = field(default_factory=list)
    """Reasons for skipping newer checkpoints, one line each."""
    notes: list[str] = field(default_factory=list)
    """Effects of options changed since the checkpoint was written, one line each."""


def newest(
    folders: Sequence[Path],
    step: int | None = None,
    since: float = 0.0,
    manifests_of: Callable[[Path], list[RankManifest]] | None = None,
) -> ResumePoint:
    """Return the newest step intact for all replicas then present, else the newest intact for any, else step 0.

    A run killed while saving lacks parts of one step. If the previous step is incomplete too, a replica was unable to
    save for longer, and that is no reason to discard its peers' progress.

    Args:
        folders: checkpoint folders of all replicas, in order; they need not exist.
        step: consider only this step.
        since: ignore steps written before this time, in seconds since the epoch.
        manifests_of: returns the manifests in a step's folder or raises CheckpointCorrupt. The default verifies every
            file.
    """
    steps = sorted(set().union(*(_steps(folder, since) for folder in folders)), reverse=True)
    if step is not None:
        steps = [saved for saved in steps if saved == step]
    ignored: list[str] = []
    partial: ResumePoint | None = None
    manifests_of = manifests_of or functools.partial(verified, hashes={})
    for candidate in steps:
        ignored_before = len(ignored)
        point = _intact_parts(folders, candidate, ignored, manifests_of)
        if point is None:
            continue
        expected = min(point.saved_members or len(folders), len(folders))
        if len(point.replicas) >= expected:
            return point
        if partial is not None:
            break
        partial = dataclasses.replace(point, ignored=list(ignored))
        if len(ignored) == ignored_before:
            ignored.append(f"step-{candidate}: saved by {len(point.replicas)} of {expected} replicas")
    return partial or ResumePoint(ignored=ignored)


def newest_unread(folders: Sequence[Path], since: float) -> ResumePoint:
    """Return the result of ``newest``, judging each file by its size alone."""
    return newest(folders, since=since, manifests_of=lambda part: verified(part, read=False))


def newest_part(folders: Sequence[Path], step: int | None = None) -> tuple[Path | None, list[str]]:
    """Return one replica's folder of the step that ``newest`` selects, and the reasons for skipping newer steps.

    Only that replica's files are read, because all replicas hold the same weights. Steps within a window, where
    they do not, are skipped.
    """
    corrupt: dict[Path, CheckpointCorrupt] = {}

    def manifests_of(part: Path) -> list[RankManifest]:
        if part in corrupt:
            raise corrupt[part]
        manifests = verified(part, read=False)
        if manifests[0].within_window:
            raise CheckpointCorrupt("it was saved within a window; continue the run to average the replicas")
        return manifests

    while (point := newest(folders, step, manifests_of=manifests_of)).step:
        part = step_folder(folders[point.replicas[0]], point.step)
        try:
            verified(part)
        except CheckpointCorrupt as error:
            corrupt[part] = error
        else:
            return part, point.ignored
    return None, point.ignored


def _intact_parts(
    folders: Sequence[Path], step: int, ignored: list[str], manifests_of: Callable[[Path], list[RankManifest]]
) -> ResumePoint | None:
    """Return the intact parts of one step. Appends a line to ``ignored`` for each unusable part."""
    groups: dict[tuple[tuple[int, str], ...], dict[int, RankManifest]] = {}
    for replica, folder in enumerate(folders):
        part = step_folder(folder, step)
        if not part.is_dir():
            continue
        try:
            manifests = manifests_of(part)
        except CheckpointCorrupt as error:
            ignored.append(f"{folder.parent.name}/{folder.name}/{part.name}: {error}")
            continue
        groups.setdefault(tuple((manifest.outer_step, manifest.state) for manifest in manifests), {})[replica] = (
            manifests[0]
        )
    if not groups:
        return None
    # Parts from the same run are equal. If they come from several runs, use the run with the most parts.
    agreed = max(groups.values(), key=len)
    for replica in sorted(set().union(*groups.values()) - set(agreed)):
        folder = folders[replica]
        ignored.append(f"{folder.parent.name}/{folder.name}/step-{step}: from a different run than the other parts")
    manifest = next(iter(agreed.values()))
    return ResumePoint(
        step=step,
        outer_step=manifest.outer_step,
        replicas=sorted(agreed),
        saved_replicas=manifest.replicas,
        saved_ranks=manifest.ranks,
        saved_members=manifest.members,
        ignored=list(ignored),
    )


def newest_worth_keeping(folders: Sequence[Path]) -> Path | None:
    """Return the newest step with training results that a run starting from scratch would overwrite, if any.

    Full checkpoints that were once complete and weights-only checkpoints count. Half-written ones do not.
    """
    steps = [(step, step_folder(folder, step)) for folder in folders for step in _steps(folder)]
    return next((part for _, part in sorted(steps, reverse=True) if _sealed_at(part) or is_model(part)), None)


def is_model(folder: Path) -> bool:
    """Whether a step's folder holds complete weights but no training state."""
    if any(folder.glob("*.safetensors")):
        return True
    try:
        return b"train_state" not in (folder / ".metadata").read_bytes()
    except OSError:
        return False


def set_aside(folders: Sequence[Path], step: int, which: Callable[[Path], bool] = lambda _: True) -> list[str]:
    """Move steps newer than ``step`` aside before a run continues from it. Returns one message per folder.

    Left in place, they would be overwritten, or TorchTitan would delete the new checkpoints as the oldest.
    """
    messages = []
    for folder in folders:
        newer = sorted(saved for saved in _steps(folder) if saved > step and which(step_folder(folder, saved)))
        if not newer:
            continue
        names = (folder.with_name(f"{folder.name}_aside_{number}") for number in itertools.count(1))
        aside = next(path for path in names if not path.exists())
        aside.mkdir()
        for saved in newer:
            step_folder(folder, saved).rename(step_folder(aside, saved))
        steps = ", ".join(f"step-{saved}" for saved in newer)
        messages.append(f"{folder.parent.name}/{folder.name}: {steps}, newer than step {step}, now in {aside.name}")
    return messages


def saved_step(run: Path) -> int:
    """Return the newest step that any replica has saved in a dump folder, without verifying it; 0 if there is none."""
    manifests = run.glob(f"replica_*/**/step-*/{manifest_path(Path(), 0)}")
    steps = [manifest.parent for manifest in manifests if not ASIDE.search(manifest.parents[1].name)]
    return max((int(match[1]) for step in steps if (match := STEP.fullmatch(step.name))), default=0)


def saved_options(run: Path, step: int | None = None) -> dict[str, Any] | None:
    """Return the options of a step in a dump folder, by default of ``saved_step``; None if no replica has saved it."""
    manifests = run.glob(f"replica_*/**/step-{step or saved_step(run)}/{manifest_path(Path(), 0)}")
    parts = [manifest.parent for manifest in manifests if not ASIDE.search(manifest.parents[1].name)]
    return next(filter(None, map(read_options, parts)), {}) if parts else None


def last_config(run: Path) -> dict[str, Any]:
    """Return the ``config.toml`` of a run's last start, or an empty table."""
    with contextlib.suppress(OSError, ValueError):
        return tomllib.loads((run / "config.toml").read_text(encoding="utf-8"))
    return {}


def is_within_window(run: Path, step: int) -> bool:
    """Return whether a run has saved this step before its outer step."""
    with contextlib.suppress(CheckpointCorrupt):
        parts = (manifest.parent for manifest in run.glob(f"replica_*/**/step-{step}/{manifest_path(Path(), 0)}"))
        return any(read_manifest(part, 0).within_window for part in parts if not ASIDE.search(part.parent.name))
    return False


def checkpoint_steps(folders: Iterable[Path], since: float = 0.0) -> list[int]:
    """Return all steps for which any replica has saved a full checkpoint ``since`` then, without verifying them."""
    return sorted(
        {step for folder in folders for step in _steps(folder, since) if _sealed_at(step_folder(folder, step))}
    )


def ledger(folders: Sequence[Path], step: int) -> DataLedger:
    """Return the position of each shard at ``step``, or at its reader's last checkpoint before that.

    Args:
        folders: checkpoint folders of all possible replicas, in order; they need not exist.
    """
    return DataLedger.restored({reader: _positions(folder, step) for reader, folder in enumerate(folders)})


def _positions(folder: Path, step: int) -> dict[int, dict[int, dict[int, Any]]]:
    """Return rank -> shard -> batches drawn -> state from the newest usable step up to ``step``; empty if none."""
    for saved in sorted((saved for saved in _steps(folder) if saved <= step), reverse=True):
        part, positions = step_folder(folder, saved), {}
        try:
            for rank in range(read_manifest(part, 0).ranks):
                verify(part, read_manifest(part, rank), positions_path(part, rank).name)
                positions[rank] = read_positions(part, rank)
        except CheckpointCorrupt:
            continue
        return positions
    return {}


def _steps(folder: Path, since: float = 0.0) -> set[int]:
    if not folder.is_dir():
        return set()
    steps = {int(match[1]) for entry in folder.iterdir() if (match := STEP.fullmatch(entry.name))}
    return {step for step in steps if not since or _sealed_at(step_folder(folder, step)) >= since}


def _sealed_at(folder: Path) -> float:
    """Return when rank 0's manifest was written, in seconds since the epoch; 0 if it is missing."""
    try:
        return manifest_path(folder, 0).stat().st_mtime
    except FileNotFoundError:
        return 0.0
