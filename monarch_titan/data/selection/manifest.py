"""The data manifest: the files that all processes of a run read, listed once at each start.

Positions in checkpoints count sources and files in the order of the manifest. So a later manifest keeps that order and
only appends to it, whatever the order and the names in the configuration and on disk are by then. A manifest is named
after its checksum and never changes, and each checkpoint names its own.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import os
import zlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from monarch_titan.checkpoints.folder.step_files import DATA_MANIFESTS
from monarch_titan.data.documents import EARLIER_RULES, SourceRules
from monarch_titan.data.file_ranges import FileRange, Format
from monarch_titan.data.positions import SourceDivision
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically

PROBE_BYTES = 2**12

Layout: TypeAlias = list[list[int]]
"""For each process that has read a source: the fields of its last ``ReaderCursor``, and its count of samples."""


class ManifestEntry(NamedTuple):
    """A ``FileRange`` in a manifest."""

    name: str
    """Its path below the root of its source."""
    size: int
    format: Format
    start: int
    probe: int
    """The checksum that the function ``probe`` returns for the file up to ``end``."""
    modified: int
    """Modification time in ns. A file whose time and size are the same at a later start is not probed again."""

    @property
    def end(self) -> int:
        return self.start + self.size

    @property
    def mark(self) -> tuple[int, int]:
        """The size and the checksum, which a duplicate of the file shares, and hardly any other file."""
        return self.end, self.probe

    @classmethod
    def of(cls, file: FileRange, name: str) -> ManifestEntry:
        checksum = probe(file.path, file.start + file.size)
        return cls(name, file.size, file.format, file.start, checksum, os.stat(file.path).st_mtime_ns)


def probe(path: str, end: int) -> int:
    """Return a checksum of the first and the last of a file's bytes before ``end``, which tells files apart."""
    with open(path, "rb", buffering=0) as file:
        checksum = zlib.crc32(file.read(min(end, PROBE_BYTES)))
        if end > PROBE_BYTES:
            checksum = zlib.crc32(os.pread(file.fileno(), PROBE_BYTES, end - PROBE_BYTES), checksum)
    return checksum


@dataclass(frozen=True, kw_only=True, slots=True)
class ListedSource:
    """The files of one source."""

    path: str | None
    """Its absolute path or pattern. None is the standard library."""
    number: int | None = None
    """Its index in the configuration, or None if it has been removed there."""
    root: str = ""
    dtype: str | None = None
    entries: list[ManifestEntry] = field(default_factory=list)
    counts: list[int] = field(default_factory=list)
    """The number of entries after each start that has added some."""
    left_out: list[str] | None = None
    """In a source that began without a manifest, the names of the files that it did not read. They stay unread."""
    indexed: bool = False
    """Whether ``IndexedCorpus`` reads it, which takes no new files."""
    unlisted: str | int | None = None
    """The fingerprint of a source that began without a manifest, and has had the weight 0 since."""
    layouts: list[Layout] = field(default_factory=list)
    """Without ``division``: what was read before each time that the run resharded. See ``stored.earlier_readers``."""
    division: SourceDivision | None = None
    """None in a source that was begun before version 0.8.0, which ``stored.numbered_documents`` reads."""
    first_sizes: list[tuple[int, int]] = field(default_factory=list)
    """The index of each edited entry, and its size when it was listed."""
    copies: list[tuple[int, int]] = field(default_factory=list)
    """The ``ManifestEntry.mark`` of each file that version 0.8.0 has found to repeat another. They stay unread."""
    chats: bool = False
    """Whether its rows with messages are read, as in all sources that version 0.3.0 or a later one has begun."""
    skips_incomplete: bool = False
    """See ``ReadOptions``. True in all sources that version 0.4.0 or a later one has begun."""
    reads_separator: bool = False
    """The value of ``ReadOptions.reads_separator`` when the source was begun. Positions depend on it."""
    rules: SourceRules = EARLIER_RULES

    @property
    def reshardings(self) -> int:
        return len(self.layouts) + (self.division.reshardings if self.division else 0)

    def files(self) -> list[FileRange]:
        return [
            FileRange(os.path.join(self.root, each.name), each.size, each.format, each.start) for each in self.entries
        ]


def write_manifest(run: Path, sources: list[ListedSource]) -> Path:
    """Store a manifest in the folder of a run, and return its path. Raises OSError."""
    text = json.dumps({"format": 1, "sources": sources}, default=_fields)
    path = run / DATA_MANIFESTS / f"{hashlib.sha256(text.encode()).hexdigest()[:16]}.json"
    if not path.is_file() or path.stat().st_size != len(text):
        path.parent.mkdir(exist_ok=True)
        write_atomically(path, text)
    return path


def _fields(table: Any) -> dict[str, Any]:
    return {each.name: getattr(table, each.name) for each in dataclasses.fields(table)}


@functools.lru_cache(maxsize=2)  # that of the training data, and that of the validation data
def read_manifest(path: str) -> list[ListedSource]:
    """Return the sources of a manifest. Raises OSError, and ValueError for a damaged file."""
    shared_files.refresh(Path(path).parent)
    tables: list[dict[str, Any]] = json.loads(Path(path).read_bytes())["sources"]
    return list(map(_source_of, tables))


def _source_of(table: dict[str, Any]) -> ListedSource:
    parts: dict[str, Any] = {
        "entries": [ManifestEntry(*row) for row in table["entries"]],
        "division": table.get("division") and SourceDivision.of(table["division"]),
        "first_sizes": list(map(tuple, table.get("first_sizes", ()))),
        "copies": list(map(tuple, table.get("copies", ()))),
        "rules": SourceRules(*table.get("rules", ())),
    }
    return ListedSource(**table | parts)
