"""Which of a replica's checkpoints ``checkpoint.keep_latest_k`` deletes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from monarch_titan.checkpoints.folder.files import (
    STEP,
    CheckpointCorrupt,
    is_half_written,
    manifest_path,
    read_manifest,
)

KEEP = "KEEP"
"""A file that exempts its step's folder from deletion."""

BEFORE_SPIKE = "KEEP.spike"
"""Acts as ``KEEP`` for the last step before a spike. The run removes it when the loss has returned."""

KEPT_IN_BUCKET = "KEEP.uploaded"
"""Shows that ``KEEP`` was uploaded to the bucket. It exempts the step until the bucket's ``KEEP`` is removed too."""

DELETED = ".deleted"
"""Ending of a folder that is being deleted, so that an interrupted deletion leaves no damaged checkpoint."""


def _own_steps(folder: Path) -> dict[int, Path]:
    """Return the folders named ``step-N``, in ascending order. A link is not ours."""
    matches = ((STEP.fullmatch(path.name), path) for path in folder.glob("step-*") if not path.is_symlink())
    return dict(sorted((int(match[1]), path) for match, path in matches if match))


def _is_complete(path: Path) -> bool:
    with contextlib.suppress(CheckpointCorrupt):
        return all(manifest_path(path, rank).is_file() for rank in range(read_manifest(path, 0).ranks))
    return False


def marked_steps(folders: Iterable[Path], marker: str) -> dict[int, list[Path]]:
    """Return step -> its folders that have the file ``marker``."""
    steps: dict[int, list[Path]] = {}
    for path in (path for folder in folders for path in folder.glob(f"step-*/{marker}")):
        if match := STEP.fullmatch(path.parent.name):
            steps.setdefault(int(match[1]), []).append(path.parent)
    return steps


def kept_steps(folders: Collection[Path]) -> dict[int, list[Path]]:
    """Return step -> its folders, for the steps that the user or a spike has exempted."""
    return marked_steps(folders, BEFORE_SPIKE) | marked_steps(folders, KEEP)


def newest_until(folder: Path, last: int) -> int | None:
    """Return the newest complete step up to ``last``; None if there is none, or the folder cannot be read."""
    with contextlib.suppress(OSError):
        for step, path in reversed(_own_steps(folder).items()):
            if step <= last and _is_complete(path):
                return step
    return None


def keep_before_spikes(folder: Path, healthy_steps: Iterable[int]) -> None:
    """Exempt the newest checkpoint up to each of these steps, and remove ``BEFORE_SPIKE`` from all others."""
    wanted = {newest_until(folder, step) for step in healthy_steps}
    marked = marked_steps([folder], BEFORE_SPIKE)
    for step, path in _own_steps(folder).items():
        with contextlib.suppress(OSError):  # the next save tries again
            if step in wanted:
                (path / BEFORE_SPIKE).touch()
            elif step in marked:
                (path / BEFORE_SPIKE).unlink()


def retire(folder: Path, saving: int, keep: int, exempt: Callable[[int], bool]) -> list[Path]:
    """Rename the checkpoints that make room for the step ``saving``, and return all folders that are to be deleted.

    Half-written steps before it go too: their links would keep the files of deleted steps on the disk.
    """
    steps = _own_steps(folder).items()
    kept = kept_steps([folder]) | marked_steps([folder], KEPT_IN_BUCKET)
    older = [path for step, path in steps if step < saving and step not in kept and not exempt(step)]
    counted = [path for path in older if _is_complete(path)]
    for path in [*counted[: max(0, len(counted) - (keep - 1))], *filter(is_half_written, older)]:
        with contextlib.suppress(OSError):  # the next save tries again
            path.rename(path.with_name(path.name + DELETED))
    return [path for path in folder.glob(f"step-*{DELETED}") if STEP.fullmatch(path.name.removesuffix(DELETED))]


def exempt_all(folders: Iterable[Path]) -> list[int]:
    """Exempt the present checkpoints, and return their steps. Raises OSError."""
    steps = set()
    for folder in folders:
        for step, path in _own_steps(folder).items():
            if _is_complete(path):
                (path / KEEP).touch()
                steps.add(step)
    return sorted(steps)
