"""Opens a file of rows, whichever of their formats it has."""

from __future__ import annotations

from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import DataFile, Document, ReadOptions, UnusableDocument
from monarch_titan.data.file_ranges import FileRange
from monarch_titan.data.formats.json_array import JsonArray, is_json_array
from monarch_titan.data.formats.table_formats import ArrowRows, ParquetRows
from monarch_titan.data.formats.text_formats import JsonLines
from monarch_titan.errors import ConfigError

READERS = {"jsonl": JsonLines, "parquet": ParquetRows, "arrow": ArrowRows}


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
