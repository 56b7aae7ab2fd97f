"""Saving a step again. Its checkpoint stays complete until a new folder beside it is complete too.

That happens when a run resumes within a window and stops at once. The new files go to ``step-N.replacing``, and after a
crash the next start completes the exchange. Such a step shares no files between replicas.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterable
from pathlib import Path

from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import sync_paths

NEW = ".replacing"
OLD = ".replaced"


def successor_of(step_dir: Path) -> Path:
    """Return the folder for the successor of a step's checkpoint."""
    return step_dir.with_suffix(NEW)


def is_successor(folder: Path) -> bool:
    return folder.suffix == NEW


def replace_original(new: Path) -> None:
    """Give a complete successor the name of its step, and delete the old checkpoint. Raises OSError."""
    step_dir = new.with_suffix("")
    old = new.with_suffix(OLD)
    if shared_files.exists(old):
        _finish(old)
    if not shared_files.exists(step_dir):  # the rank could not read the folder when it chose this name
        new.rename(step_dir)
        sync_paths(step_dir.parent)
        return
    step_dir.rename(old)
    try:
        new.rename(step_dir)
    except OSError:
        old.rename(step_dir)
        raise
    _finish(old)


def finish_replacements(folders: Iterable[Path]) -> None:
    """Complete what a crash has interrupted in the replicas' checkpoint folders. No replica may be saving.

    Raises OSError, because the start would not find a step that is between its two names.
    """
    for folder in folders:
        names = [Path(name) for name in shared_files.names_in(folder) if name.startswith("step-")]
        with contextlib.suppress(PermissionError):  # a start refuses a folder that is not writable
            for old in (folder / name for name in names if name.suffix == OLD):
                _finish(old)
            for unfinished in (folder / name for name in names if name.suffix == NEW):
                shutil.rmtree(unfinished, ignore_errors=True)


def _finish(old: Path) -> None:
    """Delete a replaced checkpoint. Its successor gets its marks, such as ``KEEP``, and a user's files."""
    step_dir = old.with_suffix("")
    if not shared_files.exists(step_dir):
        if not shared_files.exists(successor_of(step_dir)):  # the old checkpoint is all that is left of this step
            old.rename(step_dir)
            return
        successor_of(step_dir).rename(step_dir)
    for path in list(old.iterdir()):
        is_data = path.name.startswith("__")
        if not (is_data or (step_dir / path.name).exists()):
            path.rename(step_dir / path.name)
    sync_paths(step_dir, step_dir.parent)
    shutil.rmtree(old, ignore_errors=True)
