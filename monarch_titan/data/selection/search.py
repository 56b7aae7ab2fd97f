"""The files that a path names, in an order that is the same on every host, without folders that hold no data."""

from __future__ import annotations

import functools
import glob
import itertools
import os
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import FORMATS, standard_library, suffixes

CACHES = frozenset({"cache", "gptdataset_indices", "index-cache", "index_cache"})
"""Lower-case names of the folders in which data loaders keep indices."""


@dataclass(kw_only=True, slots=True)
class FoundFiles:
    """The files of any format under a path."""

    kind: Literal["file", "folder", "pattern", "standard library"]
    root: str
    """The folder that all of them are in."""
    paths: list[str] = field(default_factory=list)
    links: dict[str, str] = field(default_factory=dict)
    """Path -> real path, for files that are reached through a link below the root."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Folder -> the reason why it was not searched."""
    guessed: list[str] = field(default_factory=list)
    """The skipped folders whose names do not rule out that they hold the data."""

    def name(self, path: str) -> str:
        """Return a path relative to the root."""
        return path[len(os.path.join(self.root, "")) :]


def absolute(path: str) -> str:
    """Return a path or a pattern that means the same in every working directory."""
    return str(Path(path).expanduser().absolute())


def search(path: str | None, options: ReadOptions) -> FoundFiles:
    """Return the files that a file name, a folder, a pattern or a Megatron prefix stands for.

    None selects the standard library. Raises ConfigError if the path matches nothing, and OSError.
    """
    if path is None:
        return FoundFiles(kind="standard library", root=sysconfig.get_path("stdlib"), paths=list(standard_library()))
    if not path.strip():
        raise options.error("name a file or a folder (without it, the standard library is read)", repr(path))
    named = absolute(path)
    prefix = named.removesuffix(".idx")
    # Megatron turns a prefix into a folder, for its cache.
    is_prefix = os.path.isfile(f"{prefix}.idx") or not os.path.exists(named)
    is_data = os.path.isfile(named) and suffixes(named)[0] in FORMATS
    if is_prefix and not is_data and os.path.isfile(f"{prefix}.bin"):
        named = f"{prefix}.bin"
    if os.path.isfile(named):
        return FoundFiles(kind="file", root=os.path.dirname(named), paths=[named])
    if os.path.isdir(named):
        return _Search(FoundFiles(kind="folder", root=named), options.run_folder).of([named])
    pattern = Path(path).expanduser()
    literal = itertools.takewhile(lambda part: not glob.has_magic(part), pattern.parts)
    root = Path(*literal)
    matches = glob.glob(str(pattern.relative_to(root)), root_dir=root, recursive=True) if root != pattern else []
    if not matches:
        raise options.error("name a file or a folder that exists", repr(path))
    found = FoundFiles(kind="pattern", root=absolute(str(root)))
    return _Search(found, options.run_folder).of(sorted(os.path.join(found.root, each) for each in matches))


def is_run_folder(folder: str, own: str | None) -> bool:
    """Return whether a run writes to a folder. ``own`` is the dump folder of a run that may not have begun."""
    run = RunFolder(Path(folder))
    files = run.events, run.config
    return all(map(os.path.isfile, files)) or (own is not None and os.path.realpath(folder) == os.path.realpath(own))


class _Search:
    def __init__(self, found: FoundFiles, run_folder: str | None) -> None:
        self._found = found
        self._run_folder = run_folder
        self._real_root = os.path.realpath(found.root)
        self._is_skipped = functools.cache(self._decide)

    def of(self, matches: list[str]) -> FoundFiles:
        paths = (self._below(match.rstrip("/") or "/") for match in matches)
        self._found.paths = list(dict.fromkeys(itertools.chain.from_iterable(paths)))
        return self._found

    def _below(self, match: str) -> Iterator[str]:
        real = os.path.realpath(match)
        if os.path.isdir(match):
            yield from self._walk(match, real, ())
        elif not self._is_skipped(os.path.dirname(match)):
            yield self._file(match, real)

    def _walk(self, folder: str, real: str, above: tuple[str, ...]) -> Iterator[str]:
        if real in above or self._is_skipped(folder):  # a link can lead to a folder above it
            return
        with os.scandir(folder) as found:
            entries = sorted((each for each in found if not each.name.startswith(".")), key=lambda each: each.name)
        for entry in entries:
            target = os.path.realpath(entry.path) if entry.is_symlink() else os.path.join(real, entry.name)
            if entry.is_dir():
                yield from self._walk(entry.path, target, (*above, real))
            else:
                yield self._file(entry.path, target)

    def _file(self, path: str, real: str) -> str:
        if real != os.path.join(self._real_root, self._found.name(path)):
            self._found.links[path] = real
        return path

    def _decide(self, folder: str) -> bool:
        """Return whether a folder, or one between it and the root, holds no data."""
        if len(folder) <= len(self._found.root):
            return False
        if self._is_skipped(os.path.dirname(folder)):
            return True
        name = os.path.basename(folder)
        if is_run_folder(folder, self._run_folder):
            self._found.skipped[folder] = "the folder of a run"
        elif name == "attributes" and os.path.isdir(os.path.join(os.path.dirname(folder), "documents")):
            self._found.skipped[folder] = "the attributes of Dolma's documents"
        elif name.startswith("_") or name.lower() in CACHES:
            self._found.skipped[folder] = "its name begins with _" if name.startswith("_") else "a cache"
            if name != "_temporary":
                self._found.guessed.append(folder)
        return folder in self._found.skipped
