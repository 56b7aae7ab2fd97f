"""Lets a rank import the user's files as they were at the start of the run, whatever has been edited since."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import linecache
import os
import sys
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

from monarch_titan.runtime.late_sources import LateSources, is_library_file


@dataclass(frozen=True, slots=True)
class FrozenSources:
    """Python files, and a finder of ``sys.meta_path`` for them."""

    files: dict[str, bytes] = field(default_factory=dict)
    """The real path of each -> its compressed content."""
    imported: dict[str, str] = field(default_factory=dict)
    """A module of the controller -> its file. Another host may have that module in another folder."""

    def install(self, notes: Path) -> None:
        """Serve all later imports of this process, by name or by path. The ranks share the folder ``notes``."""
        if not self.files:
            return
        late = LateSources(notes, self.files)
        late.watch()
        sys.meta_path.insert(0, self)
        from_disk = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
            content = self._as_at_start(fullname, os.fspath(loader.path), late)
            if content is None:
                return from_disk(loader, fullname)
            return loader.source_to_code(content, loader.path)  # the cached bytecode is that of the file on disk

        SourceFileLoader.get_code = get_code  # type: ignore[method-assign]

    def _as_at_start(self, module: str, file: str, late: LateSources) -> bytes | None:
        """Return the content with which to import a file, or None for the one on disk."""
        if is_library_file(file) and module.rpartition(".")[2] not in _names(self):
            return None
        real = os.path.realpath(file)
        late.note_import(real)
        is_elsewhere = real not in self.files and module in self.imported
        content = self.content(self.imported[module] if is_elsewhere else real)
        if (content := late.first_copy(real) if content is None else content) is None:
            return None
        is_same = _on_disk(file) == content
        if not is_same and late.is_generated(real):
            linecache.cache.pop(file, None)
            return None
        # Triton and torch.compile read a function's source long after its import. Without a time, this entry stays.
        lines = importlib.util.decode_source(content).splitlines(keepends=True)
        linecache.cache[file] = len(content), None, lines, file
        return None if is_same else content

    def content(self, file: str | Path) -> bytes | None:
        """Return the content that a file had, if it is one of these."""
        compressed = self.files.get(os.path.realpath(file))
        return None if compressed is None else zlib.decompress(compressed)

    def is_edited(self, package: str) -> bool:
        """Return whether an imported file of a package has another content by now."""
        files = (file for module, file in self.imported.items() if module.partition(".")[0] == package)
        return any(_on_disk(file) != self.content(file) for file in files)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find a module that has been deleted, as by a change of the git branch."""
        last = name.rpartition(".")[2]
        if last not in _names(self):
            return None
        found = (each.find_spec(name, path, target) for each in sys.meta_path if each is not self)
        if (spec := next(filter(None, found), None)) is not None and spec.origin is not None:
            return spec
        places = [os.path.abspath(Path(folder, last)) for folder in path or sys.path]
        for file in (place + end for place in places for end in ("/__init__.py", ".py")):
            if self.content(file) is not None:
                return importlib.util.spec_from_file_location(name, file)
        if spec is None and (folders := [each for each in places if Path(each).resolve() in _folders(self)]):
            spec = ModuleSpec(name, None, is_package=True)  # a folder without __init__.py
            spec.submodule_search_locations = folders
        return spec

    def __hash__(self) -> int:
        return id(self)


@functools.cache
def _names(sources: FrozenSources) -> set[str]:
    """Return the last part of the name of each module and package."""
    return {each.stem for each in (*map(Path, sources.files), *_folders(sources))}


@functools.cache
def _folders(sources: FrozenSources) -> set[Path]:
    return {folder for file in sources.files for folder in Path(file).parents}


def _on_disk(file: str | Path) -> bytes | None:
    with contextlib.suppress(OSError):
        return Path(file).read_bytes()
    return None


def read_source(file: str | Path) -> bytes | None:
    """Return a file as this process imports it, or None if it cannot be read."""
    frozen = next((each.content(file) for each in sys.meta_path if isinstance(each, FrozenSources)), None)
    return _on_disk(file) if frozen is None else frozen
