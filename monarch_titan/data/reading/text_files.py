"""The documents of one source, in an order that every rank computes independently.

Epoch 0 follows the order of the listed files. Later epochs shuffle the files, the blocks of each file unless it is a
stream, and the documents of each block, seeded only by the epoch. Files that a later start has added follow the earlier
ones in every epoch, so they move no position. Nothing is counted or indexed in advance: only the list of files and the
current block are in memory.

Nothing here needs torch, so that a path can be checked before a process starts.
"""

from __future__ import annotations

import bisect
import copy
import dataclasses
import errno
import hashlib
import itertools
import os
import random
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from monarch_titan.data.documents import TO_CHANGE_DATA, Block, Chat, DataFile, Document, ReadOptions
from monarch_titan.data.files import File, fingerprint
from monarch_titan.data.formats import table_formats, text_formats
from monarch_titan.data.formats.content import UTF_8
from monarch_titan.data.formats.rows import is_chat, open_rows
from monarch_titan.data.selection.ambiguity import refusal
from monarch_titan.data.selection.listing import list_files
from monarch_titan.data.selection.manifest import ListedSource, probe
from monarch_titan.errors import ConfigError

ROW_FORMATS = ("jsonl", "parquet", "arrow")

CHECKED = 100
"""Number of files whose content is sampled before a run."""

MAX_LOST_SHARE = 0.1
"""Share of a source's bytes that may be lost behind the damage in compressed files, and of its files with damage."""

MIN_LOST_BYTES = 2**20
"""Bytes that may be lost in a source of any size."""
MIN_LOST_FILES = 3
"""Files that may be damaged in a source of any size."""


@dataclass(kw_only=True, slots=True, order=True)
class Cursor:
    """A position in a source. Files, blocks and documents are counted in the order of the epoch."""

    epoch: int = 0
    file: int = 0
    block: int = 0
    first: int = 0
    """Documents before the block."""
    line: int = 0
    """Lines of the file before the block."""
    document: int = 0
    token: int = 0
    """Tokens of the document that were used as input. For a chat: how many of its last messages are done."""

    @classmethod
    def of(cls, state: Mapping[str, Any]) -> Cursor:
        """Return the cursor in a source's saved state."""
        return cls(**{field.name: state.get(field.name, 0) for field in dataclasses.fields(cls)})


def shuffled(count: int, seed: int | str | None) -> Sequence[int]:
    """Return the numbers below ``count``, in ascending order if ``seed`` is None."""
    if seed is None or count < 2:
        return range(count)
    order = list(range(count))
    random.Random(seed).shuffle(order)
    return order


def shard_rows(cursor: Cursor, documents: int, shard: int, num_shards: int) -> Iterator[int]:
    """Yield the indices of a shard's remaining documents in the cursor's block, moving the cursor to each.

    The document at position i of an epoch belongs to shard ``i % num_shards``.
    """
    first = cursor.first
    lowest = max(first, cursor.document)
    if positions := range(lowest + (shard - lowest) % num_shards, first + documents, num_shards):
        # Seeded by position, so that a resumed epoch need not shuffle the earlier blocks.
        order = shuffled(documents, f"{cursor.epoch} {first}" if cursor.epoch else None)
        for position in positions:
            if position != cursor.document:
                cursor.document = position
                cursor.token = 0
            yield order[position - first]


def _file_order(epoch: int, counts: list[int]) -> Iterator[int]:
    """Yield the indices of the files in the order of an epoch. ``counts`` has the number of files after each start."""
    groups = itertools.pairwise([0, *counts])
    return (first + index for first, end in groups for index in shuffled(end - first, epoch or None))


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
        self.ambiguity: ConfigError | None = None
        """The error to raise unless a checkpoint shows which files are meant."""
        self._probes: dict[File, int] = {}
        if listed is not None:
            self.options = dataclasses.replace(
                self.options,
                chats=listed.chats,
                skips_incomplete=listed.skips_incomplete,
                reads_separator=listed.reads_separator,
            )
            self._use(listed.files(), listed.counts)
            self._probes = {
                file: e.probe for file, e in zip(self.files, listed.entries, strict=True) if not file.is_whole_text
            }
            return
        listing = list_files(path, self.options)
        self.ambiguity = refusal(path, listing, self.options)
        if self.ambiguity is not None and not listing.files:
            raise self.ambiguity
        self._use(listing.files)

    @classmethod
    def of(cls, path: str | None, options: ReadOptions, listed: ListedSource | None = None) -> Self:
        return cls(path, listed=listed, **dataclasses.asdict(options))

    def with_files(self, files: list[File]) -> Self:
        """Return a corpus that reads other files with the same options."""
        other = copy.copy(self)
        other._use(files)
        return other

    def _use(self, files: list[File], counts: Sequence[int] = ()) -> None:
        self.files = files
        self._counts = [*counts] or [len(files)]
        self.fingerprint = fingerprint(files)

    @property
    def has_grown(self) -> bool:
        """Whether a later start of the run has added files."""
        return len(self._counts) > 1

    def addition_at(self, cursor: Cursor) -> int:
        """Return how often files had been added when the cursor's file was listed."""
        return bisect.bisect_right(self._counts, cursor.file)

    def resume_from(self, saved: object) -> None:
        """Check that a checkpoint's fingerprint is that of these files, or of their first ones. Raises ConfigError."""
        self.ambiguity = None
        count = str(saved).partition(" ")[0]
        if saved == self.fingerprint or (
            count in map(str, self._counts) and saved == fingerprint(self.files[: int(count)])
        ):
            return
        rule = f"hold the data of the checkpoint ({saved})"
        raise self.options.error(rule, f"{self.fingerprint} ({TO_CHANGE_DATA})")

    def check(self, known: int = 0) -> None:
        """Check the permissions and headers of all files, and sample a hundred. Raises ConfigError and OSError.

        Isolated unusable rows are not an error.

        Args:
            known: the number of files that an earlier start has listed. The type of their token ids is not checked,
                because that check is a guess, which must not stop a resumed run.
        """
        if self.ambiguity is not None:
            raise self.ambiguity
        stride = -(-len(self.files) // CHECKED)
        for number, file in enumerate(self.files):
            if not os.access(file.path, os.R_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), file.path)
            if number % stride == 0 and self.path is not None:  # the standard library is text
                self.check_file(file, new=number >= known)
            elif file.format not in ("text", "jsonl"):
                self.open(file)
        self.count(1)

    def begins_with_chats(self) -> bool:
        """Return whether most of the first rows are chats. A row group of text is not read for that."""
        if self.files[0].format not in ROW_FORMATS:
            return False
        if isinstance(file := self.open(self.files[0]), table_formats.Parquet) and file.holds_text:
            return False
        first = (document for _, document in itertools.islice(self.read(Cursor()), text_formats.CHECKED_LINES))
        kinds = Counter(Chat if is_chat(each) else type(each) for each in first)
        return kinds[Chat] > kinds[str]

    def unused_keys(self) -> list[str]:
        """Return the other keys of the first rows that are read as plain text. A row group is not read for that."""
        if self.files[0].format not in ROW_FORMATS:
            return []
        if isinstance(file := self.open(self.files[0]), table_formats.Parquet):
            return [name for name in file.columns if name != self.options.text_field]
        keys: list[str] = []
        watched = copy.copy(self)
        watched.options = dataclasses.replace(self.options, on_unused=keys.extend)
        list(itertools.islice(watched.read(Cursor()), text_formats.CHECKED_LINES))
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
        pieces = (each for _, each in itertools.islice(self.read(Cursor()), 2) if isinstance(each, list))
        return {number for piece in pieces for ids in piece for number in ids[:-1].tolist()}

    def check_file(self, file: File, *, new: bool) -> None:
        """Sample one of the files. Raises ConfigError."""
        opened = self.open(file)
        if new and file.has_tokens:
            from monarch_titan.data.formats.token_formats import TokenArray  # imports numpy

            if isinstance(opened, TokenArray):
                opened.check_type()
        opened.check()

    def open(self, file: File) -> DataFile:
        """Open one of the files. Raises ConfigError for a wrong header, or if it is not the file that was listed."""
        if not file.is_whole_text:  # only the shard that reads it needs it
            size = os.path.getsize(file.path)
            end = file.start + file.size
            rule = "hold files that stay as they were when the run started"
            if size < end or (size > end and file.format in ("parquet", "arrow", "llm.c")):
                raise self.options.error(rule, f"{file.path!r} with {size} bytes instead of {end}")
            if file in self._probes and probe(file.path, end) != self._probes[file]:
                raise self.options.error(rule, f"{file.path!r} with other content")
        if file.has_tokens:
            from monarch_titan.data.formats.token_formats import Megatron, TokenArray  # imports numpy

            stem, suffix = os.path.splitext(file.path)
            if suffix == ".bin" and os.path.exists(index := f"{stem}.idx"):
                return Megatron(file.path, index, self.options)
            return TokenArray(file, self.options)
        if file.format == "text":
            return (text_formats.WholeText if file.is_whole_text else text_formats.CutText)(file, self.options)
        return open_rows(file, self.options)

    def count(self, limit: int) -> int:
        """Count the documents that the run began with, including unusable ones, up to a limit.

        Added files do not count, because the number decides how the documents are divided among the shards. Raises
        ConfigError if there are none.
        """
        cursor = Cursor()
        if any(cursor.first + block.documents >= limit for _, block in self._blocks(cursor, self._counts[:1])):
            return limit
        if not cursor.first:
            raise self.options.error("hold at least one document", repr(self.path))
        return cursor.first

    def read(self, cursor: Cursor, shard: int = 0, num_shards: int = 1) -> Iterator[tuple[int, Document]]:
        """Yield a shard's documents from the cursor to the end of its epoch, moving the cursor to each.

        Each comes with a non-negative 56-bit key that is the same in all epochs.
        """
        for name, block in self._blocks(cursor, self._counts):
            for row in shard_rows(cursor, block.documents, shard, num_shards):
                key = hashlib.blake2b(f"{name} {row}".encode(errors="replace"), digest_size=7)
                yield int.from_bytes(key.digest()), block.read(row)

    def is_at_end(self, cursor: Cursor) -> bool:
        """Return whether ``read`` has finished the cursor's epoch."""
        return cursor.file == len(self.files)

    def stretch(self, first: Cursor, last: Cursor) -> str:
        """Name the files and the positions of two cursors, without opening a file."""
        path, start = self._place(first)
        last_path, end = self._place(last)
        return f"{path} {start} to {end}" if path == last_path else f"{path} {start} to {last_path} {end}"

    def _place(self, cursor: Cursor) -> tuple[str, str]:
        *_, number = itertools.islice(_file_order(cursor.epoch, self._counts), cursor.file + 1)
        file = self.files[number]
        if self.is_at_end(cursor):
            return file.path, "end"
        if file.is_whole_text:
            return file.path, f"token {cursor.token}"
        if file.format == "jsonl" and not (cursor.epoch or file.start):  # blank lines of the block are not counted
            return file.path, f"line {cursor.line + cursor.document - cursor.first + 1}"
        return file.path, f"document {cursor.document} of epoch {cursor.epoch}"

    def _blocks(self, cursor: Cursor, counts: list[int]) -> Iterator[tuple[str, Block]]:
        """Yield the remaining blocks of the cursor's epoch, each with a unique name, moving the cursor to each."""
        epoch = cursor.epoch
        for number in itertools.islice(_file_order(epoch, counts), cursor.file, None):
            file = self.open(self.files[number])
            seed = f"{epoch} file {number}" if epoch else None
            order = itertools.count() if file.blocks is None else shuffled(file.blocks, seed)
            for index in itertools.islice(order, cursor.block, None):
                if (block := file.block(index, None if epoch else cursor.line)) is None:
                    break
                yield f"{self.files[number].path} {self.files[number].start + index}", block
                cursor.block += 1
                cursor.first += block.documents
                cursor.line += block.lines
            if file.lost:
                self._lose(number, file.lost)
            cursor.file = cursor.file + 1
            cursor.block = 0
            cursor.line = 0

    def _lose(self, number: int, size: int) -> None:
        """Record the unreadable bytes of a damaged file. Raises ConfigError if the source has lost too much.

        These bytes need their own limit, because they count as only one unusable document.
        """
        self._lost[number] = size
        lost = sum(self._lost.values())
        total = sum(file.size for file in self.files)
        too_many = len(self._lost) > max(MAX_LOST_SHARE * len(self.files), MIN_LOST_FILES)
        if too_many or lost > max(MAX_LOST_SHARE * total, MIN_LOST_BYTES):
            value = f"{len(self._lost)} damaged files with {lost} of {total} bytes, such as {self.files[number].path!r}"
            raise self.options.error("hold files of which at most a tenth is unreadable", value)
