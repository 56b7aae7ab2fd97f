"""The order of documents for runs whose checkpoints hold a document count instead of a fingerprint of the files.

It differs from ``stored.numbered_documents`` in three ways: it ignores compressed and token files, a plain text of any
size is one document, and later epochs shuffle the blocks of all files together. That needs an index, which takes one
pass over every ``.jsonl`` file at each start.
"""

from __future__ import annotations

import io
import itertools
from collections.abc import Iterator
from typing import NamedTuple

from monarch_titan.data.documents import TO_CHANGE_DATA, Document, DocumentBlock, ReadOptions, parse_json_line
from monarch_titan.data.file_ranges import FileRange
from monarch_titan.data.formats.table_formats import ParquetRows
from monarch_titan.data.formats.text_formats import JsonLines, WholeText
from monarch_titan.data.reading.text_files import shuffled
from monarch_titan.stored.document_cursor import DocumentCursor, shard_rows

BLOCK_LINES = 1024


class _Entry(NamedTuple):
    """A block in the index: a whole text, a row group, or ``size`` bytes of JSON Lines from line ``line`` on."""

    file: WholeText | ParquetRows | FileRange
    documents: int
    start: int = 0
    """Number of the row group, or byte offset of the lines."""
    size: int = 0
    line: int = 1


class IndexedCorpus:
    """All documents under a path. A document's key is its position in epoch 0."""

    has_grown = False

    def __init__(self, path: str | None, encoding: str, files: list[FileRange]) -> None:
        self.path = path
        self.options = ReadOptions(encoding=encoding, chats=False)
        self._entries = [entry for file in files for entry in self._index(file)]
        self._first = [0, *itertools.accumulate(entry.documents for entry in self._entries)]
        self.fingerprint = self._first[-1]
        """The number of documents, including unusable ones."""

    def _index(self, file: FileRange) -> Iterator[_Entry]:
        if file.format == "jsonl":
            yield from self._index_lines(file)
        elif file.format == "parquet":
            table = ParquetRows(file, self.options)
            yield from (_Entry(table, rows, group) for group, rows in enumerate(table.rows))
        else:
            yield _Entry(WholeText(file, self.options), 1)

    def _index_lines(self, listed: FileRange) -> Iterator[_Entry]:
        file = JsonLines(listed, self.options)
        indices = itertools.count()
        start = 0
        first = 1
        count = 0
        end = 0
        ranges = iter(lambda: file.lines(next(indices)), None)
        for line, content in enumerate(itertools.chain.from_iterable(ranges), start=1):
            end += len(content)
            if not content.isspace():
                count += 1
            if count == BLOCK_LINES:
                yield _Entry(listed, count, start, end - start, first)
                start = end
                first = line + 1
                count = 0
        if count:
            yield _Entry(listed, count, start, end - start, first)

    def _block(self, entry: _Entry) -> DocumentBlock:
        if not isinstance(entry.file, FileRange):
            return entry.file.block(entry.start)
        file = JsonLines(entry.file, self.options)
        lines = enumerate(io.BytesIO(file.read(entry.start, entry.size)), start=entry.line)
        rows = [(content, f"{file.where} line {line}") for line, content in lines if not content.isspace()]
        return DocumentBlock(len(rows), lambda row: parse_json_line(*rows[row], self.options))

    def resume_from(self, saved: object) -> None:
        if saved != self.fingerprint:
            rule = f"hold the {saved} documents of the checkpoint"
            raise self.options.error(rule, f"{self.fingerprint} ({TO_CHANGE_DATA})")

    def count(self, limit: int) -> int:
        return min(limit, self.fingerprint)

    def read(self, cursor: DocumentCursor, shard: int = 0, num_shards: int = 1) -> Iterator[tuple[int, Document]]:
        cursor.first = 0
        for number in shuffled(len(self._entries), cursor.epoch or None):
            entry = self._entries[number]
            block = None
            for row in shard_rows(cursor, entry.documents, shard, num_shards):
                block = block or self._block(entry)
                yield self._first[number] + row, block.read(row)
            cursor.first += entry.documents
        cursor.document = self.fingerprint
        cursor.token = 0

    def stretch(self, first: DocumentCursor, last: DocumentCursor) -> str:
        """Name the positions of two cursors."""
        start, end = (f"document {each.document} of epoch {each.epoch}" for each in (first, last))
        return f"{self.path or self.options.option} {start} to {end}"

    def is_at_end(self, cursor: DocumentCursor) -> bool:
        return cursor.document == self.fingerprint
