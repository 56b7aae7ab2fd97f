"""Opens a file of rows, whichever of their formats it has."""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterator
from typing import Any

from monarch_titan.data.chat_messages import CALLS, REASONING
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import DataFile, Document, DocumentBlock, ReadOptions, UnusableDocument, blocks_of
from monarch_titan.data.file_ranges import FileRange
from monarch_titan.data.formats.json_array import JsonArray, is_json_array
from monarch_titan.data.formats.table_formats import ArrowRows, ParquetRows
from monarch_titan.data.formats.text_formats import JsonLines
from monarch_titan.errors import ConfigError

READERS = {"jsonl": JsonLines, "parquet": ParquetRows, "arrow": ArrowRows}

SEARCHED_ROWS = 100

COMPARED_KEYS = "role", "content", REASONING, CALLS
"""The keys of a message that tell two chats apart."""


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


def further_row(file: FileRange, other: FileRange, options: ReadOptions) -> str | None:
    """Return the place of a file's first usable row that another file has nowhere. It takes 8 bytes per row of that."""
    import numpy

    known = numpy.fromiter(row_hashes(other, options), numpy.int64)
    known.sort()
    for block in blocks_of(open_rows(file, options)):
        hashes = _hashes(block)
        values = list(hashes.values())
        is_new = known.searchsorted(values, "left") == known.searchsorted(values, "right")
        for row in itertools.compress(hashes, is_new):
            return block.where(row)
    return None


def repeats(file: FileRange, other: FileRange, options: ReadOptions) -> bool:
    """Return whether a file has usable rows, and another file has all of them in any order."""
    return _first_content(file, options) is not None and further_row(file, other, options) is None


def row_hashes(file: FileRange, options: ReadOptions) -> Iterator[int]:
    """Yield a number for each usable row, which is the same in any format."""
    return (each for block in blocks_of(open_rows(file, options)) for each in _hashes(block).values())


def _hashes(block: DocumentBlock) -> dict[int, int]:
    contents = enumerate(_content(block.read(row)) for row in range(block.documents))
    return {row: hash(content) for row, content in contents if content is not None}


def _first_content(file: FileRange, options: ReadOptions) -> Hashable:
    try:
        block = open_rows(file, options).block(0)
    except ConfigError:
        return None
    rows = map(block.read, range(block.documents)[:SEARCHED_ROWS]) if block is not None else ()
    return next(filter(None, map(_content, rows)), None)


def _content(row: Document) -> Hashable:
    """Return what stays of a row when it is converted to another format, or None if it is unusable."""
    if isinstance(row, ChatRow):
        return _frozen([row.tools, *([message.get(key) for key in COMPARED_KEYS] for message in row.messages)])
    return row if isinstance(row, str) else None


def _frozen(value: Any) -> Hashable:
    """Return a value of JSON without the order of its keys and without its null fields, which a table does not keep."""
    if isinstance(value, dict):
        return frozenset((key, _frozen(item)) for key, item in value.items() if item is not None)
    if isinstance(value, list):
        return tuple(map(_frozen, value))
    # Numbers become text, because -1 and -2 have the same hash. A table may have turned 1 into 1.0.
    return str(value).removesuffix(".0") if isinstance(value, int | float) else value
