"""Opens a file of rows, whichever of their formats it has."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable

from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import DataFile, Document, DocumentBlock, ReadOptions, UnusableDocument, blocks_of
from monarch_titan.data.file_ranges import FileRange
from monarch_titan.data.formats.json_array import JsonArray, is_json_array
from monarch_titan.data.formats.table_formats import ArrowRows, ParquetRows
from monarch_titan.data.formats.text_formats import JsonLines
from monarch_titan.errors import ConfigError

READERS = {"jsonl": JsonLines, "parquet": ParquetRows, "arrow": ArrowRows}

SEARCHED_ROWS = 100


def open_rows(file: FileRange, options: ReadOptions) -> DataFile:
    """Raises ConfigError for a wrong header."""
    return (JsonArray if is_json_array(file) else READERS[file.format])(file, options)


def first_row(file: FileRange, options: ReadOptions) -> Document | None:
    """Return the first document of a file of rows; None for any other file."""
    try:
        block = open_rows(file, options).block(0) if file.format in READERS else None
    except ConfigError:
        return None
    return block.read(0) if block is not None and block.documents else None


def is_chat(row: Document | None) -> bool:
    return isinstance(row, ChatRow) or (isinstance(row, UnusableDocument) and row.is_chat)


def begin_alike(file: FileRange, other: FileRange, options: ReadOptions) -> bool:
    """Return whether two files of rows have the same first usable row."""
    first = _first_content(file, options)
    return first is not None and first == _first_content(other, options)


def has_more_rows(file: FileRange, other: FileRange, options: ReadOptions) -> bool:
    """Return whether a file has more usable rows than another. With a stream, that takes a pass over the other."""
    opened = open_rows(file, options), open_rows(other, options)
    if all(each.blocks is not None for each in opened) and _last_content(opened[0]) == _last_content(opened[1]):
        return False

    def has_more(count: Callable[[DocumentBlock], int]) -> bool:
        rows, other_rows = (map(count, blocks_of(open_rows(each, options))) for each in (file, other))
        return exceeds(rows, sum(other_rows))

    # Lines are counted faster than they are parsed, but a further one may be empty, or the place where an archive ends.
    return has_more(lambda block: block.documents) and has_more(_usable_rows)


def exceeds(counts: Iterable[int], limit: int) -> bool:
    """Return whether the sum of some counts is above a limit. No further count is taken after that."""
    return any(total > limit for total in itertools.accumulate(counts))


def _usable_rows(block: DocumentBlock) -> int:
    return sum(not isinstance(block.read(row), UnusableDocument) for row in range(block.documents))


def _first_content(file: FileRange, options: ReadOptions) -> object:
    try:
        block = open_rows(file, options).block(0)
    except ConfigError:
        return None
    return None if block is None else _content(map(block.read, range(block.documents)))


def _last_content(file: DataFile) -> object:
    blocks = filter(None, map(file.block, reversed(range(file.blocks or 0))))
    return _content(block.read(row) for block in blocks for row in reversed(range(block.documents)))


def _content(rows: Iterable[Document]) -> object:
    """Return the first usable row in a form that compares by value, or None."""
    for row in itertools.islice(rows, SEARCHED_ROWS):
        if isinstance(row, ChatRow):
            return row.messages
        if not isinstance(row, UnusableDocument):
            return row if isinstance(row, str) else [ids.tolist() for ids in row]
    return None
