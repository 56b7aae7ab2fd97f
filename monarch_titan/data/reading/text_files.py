"""The files of one source. Nothing is counted or indexed in advance: only the list of files is in memory.

Nothing here needs torch, so that a path can be checked before a process starts.
"""

from __future__ import annotations

import bisect
import contextlib
import copy
import dataclasses
import errno
import itertools
import os
import random
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Self

from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.decompression import UTF_8
from monarch_titan.data.documents import (
    TO_CHANGE_DATA,
    DataFile,
    Document,
    DocumentBlock,
    FileChunks,
    ReadOptions,
    blocks_of,
)
from monarch_titan.data.file_ranges import ROW_FORMATS, FileRange, fingerprint
from monarch_titan.data.formats import table_formats, text_formats
from monarch_titan.data.formats.long_text import LongText
from monarch_titan.data.formats.rows import is_chat, open_rows
from monarch_titan.data.selection.ambiguity import refusal
from monarch_titan.data.selection.copies import ReadFile, compare_copies, refuse_twins
from monarch_titan.data.selection.listing import FileListing, list_files
from monarch_titan.data.selection.manifest import ListedSource, probe

CHECKED = 100
"""Number of files whose content is sampled before a run."""

MAX_LOST_SHARE = 0.1
"""Share of a source's bytes that may be lost behind the damage in compressed files, and of its files with damage."""

MIN_LOST_BYTES = 2**20
"""Bytes that may be lost in a source of any size."""
MIN_LOST_FILES = 3
"""Files that may be damaged in a source of any size."""


def shuffled(count: int, seed: int | str | None) -> Sequence[int]:
    """Return the numbers below ``count``, in ascending order if ``seed`` is None."""
    if seed is None or count < 2:
        return range(count)
    order = list(range(count))
    random.Random(seed).shuffle(order)
    return order


class Corpus:
    """All documents under a path.

    Args:
        options: those of ``ReadOptions``.
        listed: its files in a data manifest. Without one, as under torchrun, they are listed here.

    Raises ConfigError, a ValueError, if there is no file to read, and OSError.
    """

    def __init__(
        self, path: str | None, encoding: str = UTF_8, *, listed: ListedSource | None = None, **options: Any
    ) -> None:
        self.path = path
        self.options = ReadOptions(encoding=encoding, **options)
        self.is_listed = listed is not None
        self._lost: dict[int, int] = {}
        """Index of a damaged file -> its lost bytes."""
        self.damage_folder: Path | None = None
        """Where all readers of a run tell each other of damaged files. Each of them opens only a few."""
        self._unchecked: FileListing | None = None
        """The listing of a corpus without a manifest, until it is sure which files are meant."""
        self._probes: dict[FileRange, int] = {}
        if listed is not None:
            self.options = dataclasses.replace(
                self.options,
                chats=listed.chats,
                skips_incomplete=listed.skips_incomplete,
                reads_separator=listed.reads_separator,
            )
            self._use(listed.files(), listed.counts, dict(listed.first_sizes))
            self._probes = {
                file: e.probe for file, e in zip(self.files, listed.entries, strict=True) if not file.is_whole_text
            }
            return
        listing = self._unchecked = list_files(path, self.options)
        if not listing.files:
            self.require_clear_path()
        self._use(listing.files)

    @classmethod
    def of(cls, path: str | None, options: ReadOptions, listed: ListedSource | None = None) -> Self:
        return cls(path, listed=listed, **dataclasses.asdict(options))

    def with_files(self, files: list[FileRange]) -> Self:
        """Return a corpus that reads other files with the same options."""
        other = copy.copy(self)
        other._use(files)
        return other

    def _use(
        self, files: list[FileRange], counts: Sequence[int] = (), first_sizes: dict[int, int] | None = None
    ) -> None:
        self.files = files
        self.counts = [*counts] or [len(files)]
        """The number of files after each start that has added some."""
        self.sizes = [(first_sizes or {}).get(number, file.size) for number, file in enumerate(files)]
        """Those of the files before any edit."""
        self.first_bytes = sum(self.sizes[: self.counts[0]])
        self.fingerprint = fingerprint(files)

    @property
    def has_grown(self) -> bool:
        """Whether a later start of the run has added files."""
        return len(self.counts) > 1

    def addition_of(self, file: int) -> int:
        """Return how often files had been added when a file was listed."""
        return bisect.bisect_right(self.counts, file)

    def require_clear_path(self) -> None:
        """Raise ConfigError if the path may mean other files, unless a manifest or a checkpoint has named them."""
        if self._unchecked is not None:
            if (error := refusal(self.path, self._unchecked, self.options)) is not None:
                raise error
            compare_copies(self._unchecked, self._unchecked.files, self.options)
            refuse_twins(ReadFile(file, self.options) for file in self._unchecked.files)
            self._unchecked = None

    def resume_from(self, saved: object) -> None:
        """Check that a checkpoint's fingerprint is that of these files, or of their first ones. Raises ConfigError."""
        self._unchecked = None
        count = str(saved).partition(" ")[0]
        if saved == self.fingerprint or (
            count in map(str, self.counts) and saved == fingerprint(self.files[: int(count)])
        ):
            return
        rule = f"hold the data of the checkpoint ({saved})"
        raise self.options.error(rule, f"{self.fingerprint} ({TO_CHANGE_DATA})")

    def check(self, known: int = 0) -> None:
        """Check the permissions and headers of all files, and sample a hundred. Raises ConfigError and OSError.

        Isolated unusable rows are not an error.

        Args:
            known: the number of files whose headers an earlier start has checked. The type of their token ids is not
                checked again either, because that check is a guess, which must not stop a resumed run.
        """
        self.require_clear_path()
        stride = -(-len(self.files) // CHECKED)
        for number, file in enumerate(self.files):
            if not os.access(file.path, os.R_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), file.path)
            if number % stride == 0 and self.path is not None:  # the standard library is text
                self.check_file(file, new=number >= known)
            elif number >= known and file.format not in ("text", "jsonl"):
                self.open(file)
        self.count(1)

    def begins_with_chats(self) -> bool:
        """Return whether most of the first rows are chats. A row group of text is not read for that."""
        if self.files[0].format not in ROW_FORMATS:
            return False
        if isinstance(file := self.open(self.files[0]), table_formats.ParquetRows) and file.holds_text:
            return False
        first = itertools.islice(self.documents(), text_formats.CHECKED_LINES)
        kinds = Counter(ChatRow if is_chat(each) else type(each) for each in first)
        return kinds[ChatRow] > kinds[str]

    def unused_keys(self) -> list[str]:
        """Return the other keys of the first rows that are read as plain text. A row group is not read for that."""
        if self.files[0].format not in ROW_FORMATS:
            return []
        if isinstance(file := self.open(self.files[0]), table_formats.ParquetRows):
            return [name for name in file.columns if name != self.options.text_field]
        keys: list[str] = []
        watched = copy.copy(self)
        watched.options = dataclasses.replace(self.options, on_unused=keys.extend)
        list(itertools.islice(watched.documents(), text_formats.CHECKED_LINES))
        return list(dict.fromkeys(keys))

    def first_ids(self) -> Counter[int]:
        """Count the ids at the start of the first file, if only an end token can divide it into documents."""
        if not self.files[0].has_tokens:
            return Counter()
        from monarch_titan.data.formats.token_formats import TokenArray  # imports numpy

        file = self.open(self.files[0])
        return Counter(file.first_ids().tolist() if isinstance(file, TokenArray) and file.is_flat else ())

    def first_inputs(self) -> set[int]:
        """Return the ids that a model reads in the first two documents or pieces of token files."""
        pieces = (each for each in itertools.islice(self.documents(), 2) if isinstance(each, list))
        return {number for piece in pieces for ids in piece for number in ids[:-1].tolist()}

    def check_file(self, file: FileRange, *, new: bool) -> None:
        """Sample one of the files. Raises ConfigError."""
        opened = self.open(file)
        if new and file.has_tokens:
            from monarch_titan.data.formats.token_formats import TokenArray  # imports numpy

            if isinstance(opened, TokenArray):
                opened.check_type()
        opened.check()

    def open(self, file: FileRange) -> DataFile:
        """Open one of the files. Raises ConfigError for a wrong header, or if it is not the file that was listed."""
        self._require_unchanged(file)
        if file.has_tokens:
            from monarch_titan.data.formats.token_formats import MegatronTokens, TokenArray  # imports numpy

            stem, suffix = os.path.splitext(file.path)
            if suffix == ".bin" and os.path.exists(index := f"{stem}.idx"):
                return MegatronTokens(file.path, index, self.options)
            return TokenArray(file, self.options)
        if file.format == "text":
            return (text_formats.WholeText if file.is_whole_text else text_formats.CutText)(file, self.options)
        return open_rows(file, self.options)

    def _require_unchanged(self, file: FileRange) -> None:
        if not file.is_whole_text:  # only the shard that reads it needs it
            size = os.path.getsize(file.path)
            end = file.start + file.size
            rule = "hold files that stay as they were when the run started"
            if size < end or (size > end and file.format in ("parquet", "arrow", "llm.c")):
                raise self.options.error(rule, f"{file.path!r} with {size} bytes instead of {end}")
            if file in self._probes and probe(file.path, end) != self._probes[file]:
                raise self.options.error(rule, f"{file.path!r} with other content")

    def open_as_one_document(self, file: FileRange) -> FileChunks | None:
        """Open a plain text or a flat array of tokens. Returns None for a file of rows. Raises as ``open``."""
        if file.format == "text":
            self._require_unchanged(file)
            return LongText(file, self.options)
        if not file.has_tokens:
            return None
        from monarch_titan.data.formats.token_formats import FlatChunks, TokenArray  # imports numpy

        opened = self.open(file)
        return FlatChunks(opened) if isinstance(opened, TokenArray) and opened.is_flat else None

    def count(self, limit: int) -> int:
        """Count the documents that the run began with, including unusable ones, up to a limit.

        Raises ConfigError if there are none.
        """
        found = 0
        for block in self._blocks(self.counts[0]):
            if (found := found + block.documents) >= limit:
                return limit
        if not found:
            raise self.options.error("hold at least one document", repr(self.path))
        return found

    def documents(self) -> Iterator[Document]:
        """Yield the documents in the order of the files, for a check. A long text or array comes as several."""
        return (block.read(row) for block in self._blocks(len(self.files)) for row in range(block.documents))

    def _blocks(self, files: int) -> Iterator[DocumentBlock]:
        for number in range(files):
            opened = self.open(self.files[number])
            yield from blocks_of(opened)
            if opened.lost:
                self.note_lost(number, opened.lost)

    def note_lost(self, number: int, size: int) -> None:
        """Record the unreadable bytes of a damaged file. Raises ConfigError if the source has lost too much.

        These bytes need their own limit, because they count as only one unusable document.
        """
        self._lost[number] = size
        if self.damage_folder is not None:
            with contextlib.suppress(OSError):
                self._share_lost(self.damage_folder, number)
        lost = sum(self._lost.values())
        total = sum(file.size for file in self.files)
        too_many = len(self._lost) > max(MAX_LOST_SHARE * len(self.files), MIN_LOST_FILES)
        if too_many or lost > max(MAX_LOST_SHARE * total, MIN_LOST_BYTES):
            value = f"{len(self._lost)} damaged files with {lost} of {total} bytes, such as {self.files[number].path!r}"
            raise self.options.error("hold files of which at most a tenth is unreadable", value)

    def _share_lost(self, folder: Path, number: int) -> None:
        """Leave a note of a damaged file, and read those of the other readers."""
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{number}_{self._lost[number]}_{self._identity(number)}").touch()
        for other, size, identity in (note.name.split("_") for note in folder.glob("*_*_*")):
            index = int(other)
            if index not in self._lost and index < len(self.files) and identity == self._identity(index):
                self._lost[index] = int(size)

    def _identity(self, number: int) -> str:
        """Return a text that tells a file from that of another source, and from its repaired form."""
        path = self.files[number].path
        return f"{zlib.crc32(os.fsencode(path))}-{os.stat(path).st_mtime_ns}"
