"""Which of a replica's checkpoints ``checkpoint.keep_latest_k`` deletes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from pathlib import Path

from monarch_titan.control.folder.checkpoint_files import STEP, CheckpointCorrupt, manifest_path, read_manifest

KEEP = "KEEP"
"""A file that exempts its step's folder."""

DELETED = ".deleted"
"""Ending of a folder that is being deleted, so that an interrupted deletion leaves no damaged checkpoint."""


def _complete_steps(folder: Path) -> dict[int, Path]:
    """Return the folders named ``step-N`` that all ranks have finished, in ascending order. A link is not ours."""
    found = {}
    for path in folder.glob("step-*"):
        if (match := STEP.fullmatch(path.name)) and not path.is_symlink():
            with contextlib.suppress(CheckpointCorrupt):
                if all(manifest_path(path, rank).is_file() for rank in range(read_manifest(path, 0).ranks)):
                    found[int(match[1])] = path
    return dict(sorted(found.items()))


def retire(folder: Path, saving: int, keep: int, exempt: Callable[[int], bool]) -> list[Path]:
    """Rename the checkpoints that make room for the step ``saving``, and return all folders that are to be deleted."""
    steps = _complete_steps(folder).items()
    counted = [path for step, path in steps if step < saving and not (path / KEEP).exists() and not exempt(step)]
    for path in counted[: max(0, len(counted) - (keep - 1))]:
        with contextlib.suppress(OSError):  # the next save tries again
            path.rename(path.with_name(path.name + DELETED))
    return [path for path in folder.glob(f"step-*{DELETED}") if STEP.fullmatch(path.name.removesuffix(DELETED))]


def exempt_all(folders: Iterable[Path]) -> list[int]:
    """Exempt the present checkpoints, and return their steps. Raises OSError."""
    steps = set()
    for folder in folders:
        for step, path in _complete_steps(folder).items():
            (path / KEEP).touch()
            steps.add(step)
    return sorted(steps)
