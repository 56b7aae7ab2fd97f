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
    MOST_SKIPPED,
    TO_CHANGE_DATA,
    DataFile,
    Document,
    DocumentBlock,
    FileChunks,
    LabelledIds,
    ReadOptions,
    SourceRules,
    blocks_of,
)
from monarch_titan.data.file_ranges import ROW_FORMATS, FileRange, fingerprint, is_stream, weight_of
from monarch_titan.data.formats import table_formats, text_formats
from monarch_titan.data.formats.long_text import LongText
from monarch_titan.data.formats.rows import is_chat, open_rows
from monarch_titan.data.selection.ambiguity import refusal
from monarch_titan.data.selection.listing import FileListing, list_files
from monarch_titan.data.selection.manifest import ListedSource, probe

CHECKED = 100
"""Number of files whose content is sampled before a run."""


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
        self._damaged: set[int] = set()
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
                rules=listed.rules,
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
        self.options = dataclasses.replace(self.options, rules=self.measured_rules())

    @classmethod
    def of(cls, path: str | None, options: ReadOptions, listed: ListedSource | None = None) -> Self:
        return cls(
            path, listed=listed, **{each.name: getattr(options, each.name) for each in dataclasses.fields(options)}
        )

    def with_files(self, files: list[FileRange]) -> Self:
        """Return a corpus that reads other files with the same options."""
        other = copy.copy(self)
        other._use(files)
        return other

    def with_rules(self, rules: SourceRules) -> Self:
        """Return the corpus of a position that was saved with other rules."""
        options = dataclasses.replace(self.options, rules=rules)
        other = copy.copy(self) if self.is_listed else self.with_files(list_files(self.path, options).files)
        other.options = options
        return other

    def measured_rules(self) -> SourceRules:
        """Return the rules with their ``block``, for which the largest file of each format is opened."""
        rules = self.options.rules
        if rules.order != "shuffled":
            return rules
        blocks = [text_formats.JSON_BLOCK]
        plain = (each for each in self.files if not is_stream(each))
        for file in {each.format: each for each in sorted(plain, key=lambda each: each.size)}.values():
            opened = self.open(file)
            if opened.blocks is None:
                blocks.append(weight_of(file, file.size))
            elif isinstance(opened, table_formats.ParquetRows):
                blocks += opened.group_sizes()
        return rules._replace(block=max(blocks))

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

    @property
    def is_unchecked(self) -> bool:
        """Whether neither a manifest nor a checkpoint has named its files."""
        return self._unchecked is not None

    def require_clear_path(self) -> None:
        """Raise ConfigError if the path of an unchecked corpus may mean other files."""
        if self._unchecked is not None and (error := refusal(self.path, self._unchecked, self.options)) is not None:
            raise error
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

    def check(self, *, new: bool = True) -> None:
        """Check the permissions and headers of all files, and sample a hundred. Raises ConfigError and OSError.

        Args:
            new: False if an earlier start has accepted the files. Then only the first is tried with today's options.
        """
        self.require_clear_path()
        stride = -(-len(self.files) // CHECKED) if new else len(self.files)
        for number, file in enumerate(self.files):
            if not os.access(file.path, os.R_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), file.path)
            if number % stride == 0 and self.path is not None:  # the standard library is text
                self.check_file(file, new=new)
            elif new and file.format not in ("text", "jsonl"):
                self.open(file)

    def holds_ids(self) -> bool:
        """Return whether the first file has tokens."""
        first = self.files[0]
        opened = self.open(first) if first.format in ("parquet", "arrow") else None
        return first.has_tokens or getattr(opened, "holds_ids", False)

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
        if self.files[0].format not in ROW_FORMATS or self.holds_ids():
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
        first = list(itertools.islice(self.documents(), 2))
        inputs = [ids[:-1] for each in first if isinstance(each, list) for ids in each]
        inputs += [each.inputs for each in first if isinstance(each, LabelledIds)]
        return {number for ids in inputs for number in ids.tolist()}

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
        return FlatChunks(opened, self.options) if isinstance(opened, TokenArray) and opened.is_flat else None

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
        return (block for file in self.files[:files] for block in blocks_of(self.open(file)))

    def note_damage(self, number: int) -> None:
        """Record a stream that has ended early. Raises ConfigError if such files are more than a little of the source.

        The start has read only the smallest files to their end. No one can tell how much a file lacks.
        """
        if not self.options.rules.order:  # an earlier release has accepted them
            return
        self._damaged.add(number)
        if self.damage_folder is not None:
            with contextlib.suppress(OSError):
                self._share_damage(self.damage_folder, number)
        if sum(self.sizes[each] for each in self._damaged) > MOST_SKIPPED * sum(self.sizes):
            value = f"{len(self._damaged)} of {len(self.files)} that are not, such as {self.files[number].path!r}"
            remedy = f"repair them; {TO_CHANGE_DATA}"
            raise self.options.error(f"have {1 - MOST_SKIPPED:.0%} of its bytes in whole files", f"{value} ({remedy})")

    def _share_damage(self, folder: Path, number: int) -> None:
        """Leave a note of a damaged file, and read those of the other readers."""
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{number}_{self._identity(number)}").touch()
        for other, _, identity in (note.name.partition("_") for note in folder.glob("*_*")):
            if (index := int(other)) < len(self.files) and identity == self._identity(index):
                self._damaged.add(index)

    def _identity(self, number: int) -> str:
        """Return a text that tells a file from that of another source, and from its repaired form."""
        path = self.files[number].path
        return f"{zlib.crc32(os.fsencode(path))}-{os.stat(path).st_mtime_ns}"
