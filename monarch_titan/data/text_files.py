"""The documents of one source, in an order that every rank computes independently.

Epoch 0 follows the order of the sorted files. Later epochs shuffle the files, the blocks of each file unless it is a
stream, and the documents of each block, seeded only by the epoch. Nothing is counted or indexed in advance: only the
list of files and the current block are in memory.

Nothing here needs torch, so that a path can be checked before a process starts.
"""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from monarch_titan.data import text_formats
from monarch_titan.data.content import UTF_8
from monarch_titan.data.documents import DATASET_PATH, Block, DataFile, Document, ReadOptions
from monarch_titan.data.listing import File, find_files

CHECKED = 100
"""Number of files whose content is sampled before a run."""

TO_CHANGE_DATA = "to change data, set checkpoint.exclude_from_loading to ['dataloader']"


@dataclass(kw_only=True, slots=True)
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
    """Tokens of the document that were used as input."""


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
                cursor.document, cursor.token = position, 0
            yield order[position - first]


def _is_whole_text(file: File) -> bool:
    return file.format == "text" and not file.compressed and file.size <= text_formats.WHOLE_TEXT


class Corpus:
    """All documents under a path. The arguments after ``path`` are those of ``ReadOptions``.

    Raises ConfigError, a ValueError, if there is no file to read, and OSError.
    """

    def __init__(
        self,
        path: str | None,
        encoding: str = UTF_8,
        *,
        option: str = DATASET_PATH,
        dtype: str | None = None,
        vocab_size: int | None = None,
        eos_id: int | None = None,
    ) -> None:
        self.path = path
        self.options = ReadOptions(option=option, encoding=encoding, dtype=dtype, vocab_size=vocab_size, eos_id=eos_id)
        self.files, self.note = find_files(path, self.options)
        sizes = hashlib.sha256(str([0 if _is_whole_text(file) else file.size for file in self.files]).encode())
        self.fingerprint = f"{len(self.files)} files, checksum of sizes {sizes.hexdigest()[:8]}"
        """Identifies the files as far as a cursor depends on them, so that they may be moved."""

    def require_same(self, saved: object) -> None:
        """Raise ConfigError unless a checkpoint's fingerprint is that of these files."""
        if saved != self.fingerprint:
            rule = f"hold the data of the checkpoint ({saved})"
            raise self.options.error(rule, f"{self.fingerprint} ({TO_CHANGE_DATA})")

    def check(self) -> None:
        """Check the permissions and headers of all files, and sample a hundred. Raises ConfigError and OSError.

        Isolated unusable rows are not an error.
        """
        stride = -(-len(self.files) // CHECKED)
        for number, file in enumerate(self.files):
            if not os.access(file.path, os.R_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), file.path)
            if number % stride == 0 and self.path is not None:  # the standard library is text
                self.open(file).check()
            elif file.format in ("parquet", "tokens"):
                self.open(file)
        self.count(1)

    def open(self, file: File) -> DataFile:
        """Open one of the files. Raises ConfigError for a wrong header."""
        if file.format == "tokens":
            from monarch_titan.data.token_formats import Megatron, TokenArray  # imports numpy

            stem, suffix = os.path.splitext(file.path)
            if suffix == ".bin" and os.path.exists(index := f"{stem}.idx"):
                return Megatron(file.path, index, self.options)
            return TokenArray(file.path, self.options)
        if file.format == "text":
            return (text_formats.WholeText if _is_whole_text(file) else text_formats.CutText)(file.path, self.options)
        return (text_formats.JsonLines if file.format == "jsonl" else text_formats.Parquet)(file.path, self.options)

    def count(self, limit: int) -> int:
        """Count the documents, including unusable ones, up to a limit. Raises ConfigError if there are none."""
        cursor = Cursor()
        if any(cursor.first + block.documents >= limit for _, block in self._blocks(cursor)):
            return limit
        if not cursor.first:
            raise self.options.error("hold at least one document", repr(self.path))
        return cursor.first

    def read(self, cursor: Cursor, shard: int = 0, num_shards: int = 1) -> Iterator[tuple[int, Document]]:
        """Yield a shard's documents from the cursor to the end of its epoch, moving the cursor to each.

        Each comes with a non-negative 56-bit key that is the same in all epochs.
        """
        for name, block in self._blocks(cursor):
            for row in shard_rows(cursor, block.documents, shard, num_shards):
                key = hashlib.blake2b(f"{name} {row}".encode(errors="replace"), digest_size=7)
                yield int.from_bytes(key.digest()), block.read(row)

    def is_at_end(self, cursor: Cursor) -> bool:
        """Return whether ``read`` has finished the cursor's epoch."""
        return cursor.file == len(self.files)

    def _blocks(self, cursor: Cursor) -> Iterator[tuple[str, Block]]:
        """Yield the remaining blocks of the cursor's epoch, each with a unique name, moving the cursor to each."""
        epoch = cursor.epoch
        for number in shuffled(len(self.files), epoch or None)[cursor.file :]:
            file = self.open(self.files[number])
            seed = f"{epoch} file {number}" if epoch else None
            order = itertools.count() if file.blocks is None else shuffled(file.blocks, seed)
            for index in itertools.islice(order, cursor.block, None):
                if (block := file.block(index, None if epoch else cursor.line)) is None:
                    break
                yield f"{self.files[number].path} {index}", block
                cursor.block += 1
                cursor.first += block.documents
                cursor.line += block.lines
            cursor.file, cursor.block, cursor.line = cursor.file + 1, 0, 0
