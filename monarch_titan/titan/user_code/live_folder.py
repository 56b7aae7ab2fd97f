"""Keeps a user's set-up from clearing the folder of a run that has begun.

Under torchrun, one rank 0 runs that set-up before anything is saved. Here each replica has a rank 0, at each restart.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

from monarch_titan.checkpoints.folder.run_folder import RunFolder


@contextlib.contextmanager
def kept(folder: Path) -> Generator[set[Path]]:
    """Skip this thread's calls that would delete or move the run's own files. Yields their paths."""
    guard = _Guard(folder.resolve())
    wrappers = dict.fromkeys(("remove", "rmdir", "unlink"), guard.delete)
    wrappers |= dict.fromkeys(("rename", "replace"), guard.move) | {"mkdir": guard.create}
    originals = {name: getattr(os, name) for name in wrappers}
    for name, wrapper in wrappers.items():
        setattr(os, name, functools.partial(wrapper, originals[name]))
    try:
        yield guard.skipped
    finally:
        guard.thread = None  # the user's module may keep a wrapper
        for name, original in originals.items():
            setattr(os, name, original)


class _Guard:
    def __init__(self, folder: Path) -> None:
        self._folder = RunFolder(folder)
        self.thread: threading.Thread | None = threading.current_thread()
        self.skipped: set[Path] = set()

    def delete(self, call: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        if (found := self._protected(path, dir_fd)) is None:
            call(path, dir_fd=dir_fd)
        else:
            self.skipped.add(found)

    def move(self, call: Callable[..., None], src: Any, dst: Any, **folders: int | None) -> None:
        if (found := self._protected(src, folders.get("src_dir_fd"))) is None:
            call(src, dst, **folders)
        else:
            self.skipped.add(found)

    def create(self, call: Callable[..., None], path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        found = self._protected(path, dir_fd)
        if found is None or self.skipped.isdisjoint([found, *found.parents]):
            call(path, mode, dir_fd=dir_fd)

    def _protected(self, path: Any, dir_fd: int | None) -> Path | None:
        """Return the real path of an existing file or folder of the run."""
        if threading.current_thread() is not self.thread:
            return None
        given = Path("." if dir_fd is None else f"/proc/self/fd/{dir_fd}", os.fsdecode(path))
        if given.is_symlink() or not given.exists():
            return None
        real = given.resolve()
        return real if self._folder.is_own(real) else None
