"""Atomic and durable writes, streams that ignore write errors, the limit of open files and output redirection."""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import logging
import os
import re
import resource
import shutil
import sys
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, TextIO

COLOURS = re.compile(r"\x1b\[[0-9;]*m")
"""ANSI colour codes."""

MAX_OPEN_FILES = 2**20
"""Some containers allow a billion files, and some programs close every possible descriptor when they start."""


def raise_open_file_limit() -> None:
    """Raise the soft limit of open files to the hard one. The usual 1,024 are used up by a controller of 330 hosts."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, MAX_OPEN_FILES)), hard))


def write_atomically(path: Path, text: str | bytes, *, mode: int = 0o666) -> None:
    """Write a file atomically and durably. If that fails, the file has its old content or the new one."""
    partial = path.with_suffix(f"{path.suffix}.partial")
    try:
        with open(partial, "wb", opener=functools.partial(os.open, mode=mode)) as file:
            file.write(text.encode() if isinstance(text, str) else text)
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        partial.unlink(missing_ok=True)
        raise
    partial.rename(path)
    sync_paths(path.parent)


def sync_paths(*paths: Path) -> None:
    """Make the content of files and the entries of folders durable, where that is possible. Raises OSError."""
    for path in paths:
        try:
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF, errno.EACCES):
                raise


def read_tail(path: Path, size: int, start: int = 0) -> bytes:
    """Return the last ``size`` bytes of a file, but none before the offset ``start``. Raises OSError."""
    with path.open("rb") as file:
        file.seek(max(start, file.seek(0, os.SEEK_END) - size))
        return file.read()


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Make a hard link or, where that is not possible, a durable duplicate with the same times. Raises OSError."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
        sync_paths(Path(target))


def link_folder(source: Path, target: Path, finish: Callable[[Path], object] = lambda folder: None) -> None:
    """Replace ``target`` by a durable folder with the files of ``source``, never seen half made. Raises OSError.

    Args:
        finish: gets the new folder before that has its name. It may replace files, but not write into them.
    """
    partial = target.with_name(f".{target.name}.partial")
    try:
        shutil.rmtree(partial, ignore_errors=True)
        shutil.copytree(source, partial, copy_function=link_or_copy)
        finish(partial)
        sync_paths(*(Path(folder) for folder, _, _ in os.walk(partial)))
        shutil.rmtree(target, ignore_errors=True)
        partial.rename(target)
        sync_paths(target.parent)
    finally:
        shutil.rmtree(partial, ignore_errors=True)


class LossyFile(io.FileIO):
    """A file that drops data it cannot write, so that a run survives a full disk or a broken pipe."""

    def write(self, data: Any) -> int:
        try:
            written = super().write(data)
        except OSError:
            written = None
        return len(data) if written is None else written


def lossy(descriptor: int, *, closes: bool = False, encoding: str = "utf-8") -> TextIO:
    """Open a lossy text stream on a descriptor, owned if ``closes``. Files are UTF-8; a terminal may not be."""
    file = LossyFile(descriptor, "w", closefd=closes)
    return io.TextIOWrapper(io.BufferedWriter(file), encoding=encoding, errors="backslashreplace", line_buffering=True)


def escape_unencodable() -> None:
    """Make stdout and stderr escape characters that they cannot encode, as ``lossy`` does, instead of raising."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.errors == "strict":
            stream.reconfigure(errors="backslashreplace")


@contextlib.contextmanager
def output_to(path: Path) -> Generator[None]:
    """Redirect the output and warnings of this process and its children to a file: most of it is library noise.

    Views stay visible by writing to a duplicate of the terminal's descriptor, see ``monitor.terminal``.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    saved = [os.dup(stream) for stream in (1, 2)]
    warnings = logging.StreamHandler(lossy(2))
    logging.getLogger().addHandler(warnings)
    try:
        for stream in (1, 2):
            os.dup2(log, stream)
        yield
    finally:
        logging.getLogger().removeHandler(warnings)
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError):  # a full disk must not mask the run's own result
                stream.flush()
        for stream, original in zip((1, 2), saved, strict=True):
            os.dup2(original, stream)
            os.close(original)
        os.close(log)
