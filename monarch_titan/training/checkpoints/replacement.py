"""Saving a step again. Its checkpoint stays complete until a new folder beside it is complete too."""

from __future__ import annotations

import shutil
from pathlib import Path

from monarch_titan.runtime.files import sync_paths

NEW = ".new"
OLD = ".old"


def beside(folder: Path) -> Path:
    """Return the folder for the successor of a step's checkpoint."""
    return folder.with_suffix(NEW)


def is_beside(folder: Path) -> bool:
    return folder.suffix == NEW


def replace_original(new: Path) -> None:
    """Give a complete folder from ``beside`` the name of its step, and delete the old checkpoint. Raises OSError."""
    original = new.with_suffix("")
    old = new.with_suffix(OLD)
    shutil.rmtree(old, ignore_errors=True)
    original.rename(old)
    try:
        new.rename(original)
    except OSError:
        old.rename(original)
        raise
    for path in list(old.iterdir()):  # marks such as KEEP, and a user's files
        is_data = path.name.startswith("__")
        if not (is_data or (original / path.name).exists()):
            path.rename(original / path.name)
    sync_paths(original, original.parent)
    shutil.rmtree(old, ignore_errors=True)
