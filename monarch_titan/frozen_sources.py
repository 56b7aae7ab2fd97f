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


@dataclass(frozen=True, slots=True)
class Sources:
    """Python files, and a finder of ``sys.meta_path`` for them."""

    files: dict[str, bytes] = field(default_factory=dict)
    """The real path of each -> its compressed content."""
    imported: dict[str, str] = field(default_factory=dict)
    """A module of the controller -> its file. Another host may have that module in another folder."""

    def install(self) -> None:
        """Serve all later imports of this process."""
        if self.files:
            sys.meta_path.insert(0, self)

    def content(self, file: str | Path) -> bytes | None:
        """Return the content that a file had, if it is one of these."""
        compressed = self.files.get(os.path.realpath(file))
        return None if compressed is None else zlib.decompress(compressed)

    def is_edited(self, package: str) -> bool:
        """Return whether an imported file of a package has another content by now."""
        files = (file for module, file in self.imported.items() if module.partition(".")[0] == package)
        return any(_on_disk(file) != self.content(file) for file in files)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        last = name.rpartition(".")[2]
        if last not in _names(self):
            return None
        found = (each.find_spec(name, path, target) for each in sys.meta_path if each is not self)
        spec = next(filter(None, found), None)
        if spec is None or spec.origin is None:  # the file may have been deleted, as by a change of the git branch
            places = (Path(folder, end) for folder in path or sys.path for end in (f"{last}/__init__.py", f"{last}.py"))
            file = next((os.path.abspath(each) for each in places if self.content(each) is not None), None)
        else:
            file = spec.origin if type(spec.loader) is SourceFileLoader else None
        if file is None or (content := self.content(self.imported.get(name, file))) is None:
            return spec
        # Triton and torch.compile read a function's source long after its import. Without a time, this entry stays.
        lines = importlib.util.decode_source(content).splitlines(keepends=True)
        linecache.cache[file] = len(content), None, lines, file
        if _on_disk(file) == content and spec is not None:
            return spec
        return importlib.util.spec_from_file_location(name, file, loader=_Loader(name, file, content))

    def __hash__(self) -> int:
        return id(self)


@functools.cache
def _names(sources: Sources) -> set[str]:
    """Return the last part of each module's name."""
    return {each.parent.name if each.stem == "__init__" else each.stem for each in map(Path, sources.files)}


class _Loader(SourceFileLoader):
    def __init__(self, name: str, file: str, content: bytes) -> None:
        super().__init__(name, file)
        self._content = content

    def get_code(self, fullname: str | None) -> CodeType:
        return self.source_to_code(self._content, self.path)  # the cached bytecode is that of the file on disk


def _on_disk(file: str | Path) -> bytes | None:
    with contextlib.suppress(OSError):
        return Path(file).read_bytes()
    return None


def read_source(file: str | Path) -> bytes | None:
    """Return a file as this process imports it, or None if it cannot be read."""
    frozen = next((each.content(file) for each in sys.meta_path if isinstance(each, Sources)), None)
    return _on_disk(file) if frozen is None else frozen
