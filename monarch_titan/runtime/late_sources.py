"""What the ranks of a start tell each other about Python files that are not, or no longer, those of its beginning.

A file that the user's code generates is imported as it is. One that the controller has not seen is imported as the
first rank has found it.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import subprocess
import sys
import time
import traceback
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from monarch_titan.runtime import shared_files

CLOCK_SECONDS = 0.05
"""A file's time lags behind the clock by a tick of the kernel."""

_STANDARD_LIBRARY = os.path.dirname(os.__file__)
_THIS_PACKAGE = f"{Path(__file__).parents[1]}{os.sep}"


def is_library_file(file: str) -> bool:
    return "-packages/" in file or file.startswith((_STANDARD_LIBRARY, "<", _THIS_PACKAGE))


class LateSources:
    """The notes of all ranks, as files in a folder that each start clears.

    Args:
        users_files: the real paths of the user's Python files.
    """

    def __init__(self, folder: Path, users_files: Iterable[str]) -> None:
        self._folder = folder
        self._users_files = set(users_files)
        self._imported: set[str] = set()
        self._rewritten: set[str] = set()
        """Those of ``_imported`` that this process has written since, for a reload of its own."""

    def watch(self) -> None:
        """From now on, note the Python files that this process writes, or a program that the user's code runs."""
        sys.addaudithook(self._on_event)
        subprocess.Popen.__init__ = self._timed(subprocess.Popen.__init__, of_process=True)
        subprocess.Popen.wait = self._timed(subprocess.Popen.wait, of_process=True)
        os.system = self._timed(os.system, of_process=False)

    def note_import(self, file: str) -> None:
        self._imported.add(file)

    def is_generated(self, file: str) -> bool:
        """Return whether a rank has written a file, itself or through a program."""
        return file in self._rewritten or f"{_name(file)}.written" in shared_files.names_in(self._folder)

    def first_copy(self, file: str) -> bytes | None:
        """Return a file as it was when a rank first imported it, if the user's code is importing it."""
        if is_library_file(file) or not self._is_called_by_user():
            return None
        self._users_files.add(file)
        copy = self._folder / _name(file)
        draft = self._folder / uuid.uuid4().hex
        with contextlib.suppress(OSError):
            if not copy.exists():
                self._folder.mkdir(exist_ok=True)
                draft.write_bytes(Path(file).read_bytes())
                with contextlib.suppress(FileExistsError):
                    copy.hardlink_to(draft)
                draft.unlink()
            return copy.read_bytes()
        return None

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            target = arguments[0]
        elif event == "os.rename":
            target = arguments[1]
        else:
            return
        if str(target).endswith(".py"):
            self._note_write(os.path.realpath(target))

    def _note_write(self, file: str) -> None:
        if file in self._imported:  # the peers run it as it was, and so must a replica that restarts
            self._rewritten.add(file)
        elif file in self._users_files or self._is_called_by_user():  # a compiler writes thousands of others
            with contextlib.suppress(OSError):
                self._folder.mkdir(exist_ok=True)
                (self._folder / f"{_name(file)}.written").touch()

    def _timed(self, call: Callable[..., Any], *, of_process: bool) -> Any:
        """Wrap a call that starts a program, or waits for it, to note the files that have changed since its start."""

        @functools.wraps(call)
        def timed(*arguments: Any, **keywords: Any) -> Any:
            began = vars(arguments[0]).setdefault("began_at", time.time()) if of_process else time.time()
            result = call(*arguments, **keywords)
            for file in tuple(self._users_files) if self._is_called_by_user() else ():
                with contextlib.suppress(OSError):  # it has been deleted
                    if os.path.getmtime(file) >= began - CLOCK_SECONDS:
                        self._note_write(file)
            return result

        timed.__module__ = call.__module__ if of_process else "os"  # where pickle finds it
        return timed

    def _is_called_by_user(self) -> bool:
        """Return whether the nearest caller, other than Python's own modules and the import of sources, is the user."""
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
        for frame in frames:
            module = str(frame.f_globals.get("__name__"))
            is_between = module in (__name__, "monarch_titan.runtime.frozen_sources")
            if not is_between and module.partition(".")[0] not in sys.stdlib_module_names:
                return os.path.realpath(frame.f_code.co_filename) in self._users_files
        return False


def _name(file: str) -> str:
    return hashlib.sha256(os.fsencode(file)).hexdigest()[:24]
