"""Parquet and Arrow files as blocks of documents, with one document per row."""

from __future__ import annotations

import bisect
import contextlib
import datetime
import functools
import itertools
from collections.abc import Generator, Iterator
from typing import Any

from monarch_titan.data.chat_messages import parsed
from monarch_titan.data.chat_rows import CHAT_FIELDS, MESSAGE_LISTS
from monarch_titan.data.documents import (
    LONGEST_DOCUMENT,
    TOKEN_BYTES,
    DataFile,
    Document,
    DocumentBlock,
    ReadOptions,
    UnusableDocument,
    read_row,
    too_long,
)
from monarch_titan.data.file_ranges import FileRange, first_bytes
from monarch_titan.data.formats.token_rows import INPUT_IDS, id_columns, ids_of_row
from monarch_titan.errors import reason_of


def _columns(schema: Any, path: str, options: ReadOptions, ending: str) -> list[str]:
    """Return the column of the text, or all that a chat or a row of tokens may use. Raises ConfigError."""
    from pyarrow import types  # takes a quarter of a second, and the other formats do not need it

    name = options.text_field
    of_chats = [each for each in schema.names if each == name or each in CHAT_FIELDS]
    has_text = name in schema.names or options.chat_field(schema.names)
    prefers_ids = options.field is None and (options.rules.order or not has_text)
    if INPUT_IDS in schema.names and (name == INPUT_IDS or prefers_ids):
        return id_columns(schema, path, options)
    if options.chat_field(schema.names):
        return of_chats
    if name not in schema.names:
        value = f"{path!r} with columns: {', '.join(schema.names) or 'none'} ({options.field_remedy})"
        raise options.error(f'hold a column "{name}" in every {ending} file', value)
    kind = schema.field(name).type
    item = kind.value_type if types.is_list(kind) or types.is_large_list(kind) else None
    if options.chats and (_is_json(kind) or _is_json(item) or (item is not None and types.is_struct(item))):
        return of_chats
    value = kind.value_type if types.is_dictionary(kind) else kind
    tests = types.is_string, types.is_large_string, types.is_string_view, types.is_binary, types.is_large_binary
    if not any(test(value) for test in tests):
        raise options.error(f'hold strings in the column "{name}" of every {ending} file', f"{path!r} with {kind}")
    return [name] if name == "text" else of_chats  # a string in another column may be the JSON of a chat


def _is_json(kind: Any) -> bool:
    return getattr(kind, "extension_name", None) == "arrow.json"


def _is_parts(content: object) -> bool:
    return isinstance(content, list) and any(isinstance(each, dict) and "type" in each for each in content)


def _as_in_json(value: Any, kind: Any, name: str = "") -> Any:
    """Return a cell as JSON Lines would give it. A table gives each object the keys of all others, with nulls."""
    if _is_json(kind):
        content = parsed(value)
        # datasets stores a text that happens to be JSON, such as 42, without quotes.
        is_text = name in ("content", "value") and not (isinstance(content, str | None) or _is_parts(content))
        return value if is_text else content
    if isinstance(value, datetime.datetime):  # pyarrow has converted a string that looked like one
        return value.isoformat().removesuffix("T00:00:00")
    if isinstance(value, dict):
        return {key: _as_in_json(item, kind[key].type, key) for key, item in value.items() if item is not None}
    if isinstance(value, list) and hasattr(kind, "item_type"):  # a map
        return {key: _as_in_json(item, kind.item_type) for key, item in value}
    if isinstance(value, list):
        return [_as_in_json(item, getattr(kind, "value_type", None)) for item in value]
    return value.decode() if isinstance(value, bytes) else value


@contextlib.contextmanager
def _as_config_error(path: str, options: ReadOptions, name: str) -> Generator[None]:
    """Raise ConfigError for damaged content. Errors of the file system stay what they are."""
    from pyarrow import ArrowException

    try:
        yield
    except (ArrowException, OSError) as error:
        if getattr(error, "errno", None) is not None or isinstance(error, MemoryError):
            raise
        reason = reason_of(error).rstrip(".")
        raise options.error(f"hold {name} data in every .{name.lower()} file", f"{path!r}: {reason}") from error


def _document(table: Any, row: int, all_names: list[str], where: str, options: ReadOptions) -> Document:
    """Return a row of a table that has only its ``_columns``, out of the file's ``all_names``."""
    if INPUT_IDS in table.column_names:
        return ids_of_row(table, row, where, options)
    fields: dict[str, Any] = dict.fromkeys(all_names, ...)
    for name, column in zip(table.column_names, table.columns, strict=True):
        try:
            fields[name] = _as_in_json(column[row].as_py(), column.type)
        except UnicodeDecodeError:
            if name == options.text_field or options.text_field not in fields:  # beside a text, it may be anything
                return UnusableDocument(where, "is not utf-8")
    if any(isinstance(each, str) and len(each) > LONGEST_DOCUMENT for each in fields.values()):
        return too_long(where)
    document = read_row(fields, where, options)
    assert document is not None, "the columns are checked"
    return document


def _sizes(table: Any, options: ReadOptions) -> list[int]:
    """Return the bytes of each row's text or tokens, or zeros for chats."""
    from pyarrow import compute, types

    if INPUT_IDS in table.column_names:
        lengths = compute.call_function("list_value_length", [table.column(INPUT_IDS)])
        return [TOKEN_BYTES * each for each in lengths.fill_null(0).to_pylist()]
    if options.text_field in table.column_names:
        column = table.column(options.text_field)
        tests = types.is_string, types.is_large_string, types.is_binary, types.is_large_binary
        if any(test(column.type) for test in tests):
            return compute.call_function("binary_length", [column]).fill_null(0).to_pylist()
    return [0] * len(table)


class ParquetRows(DataFile):
    """A file with one block per row group. Raises ConfigError for another schema."""

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self._path = file.path
        self._options = options
        self._metadata = None
        with self._open() as parquet:
            schema = parquet.schema_arrow
            metadata = self._metadata = parquet.metadata
        # pandas writes an empty table without the types of its columns.
        self._names = _columns(schema, file.path, options, ".parquet") if metadata.num_rows else []
        self.columns = schema.names
        self.holds_ids = INPUT_IDS in self._names
        fields = [schema.field(name) for name in self._names if name == options.text_field != INPUT_IDS]
        self.holds_text = not options.chat_field(self._names) and not any(
            each.name in MESSAGE_LISTS or each.type.num_fields or _is_json(each.type) for each in fields
        )
        self.rows = [metadata.row_group(index).num_rows for index in range(metadata.num_row_groups)]
        """Number of rows in each group."""
        self._first = list(itertools.accumulate(self.rows, initial=1))
        self.blocks: int | None = len(self.rows)

    def group_sizes(self) -> list[int]:
        """Return the uncompressed bytes of each row group."""
        metadata: Any = self._metadata
        return [max(1, metadata.row_group(index).total_byte_size) for index in range(len(self.rows))]

    @functools.cached_property
    def _ends(self) -> list[float]:
        """The share of the file before each row group, and 1."""
        ends = list(itertools.accumulate(self.group_sizes(), initial=0))
        return [each / max(1, ends[-1]) for each in ends]

    def blocks_between(self, low: float, high: float) -> range:
        first = max(0, bisect.bisect_left(self._ends, low) - 1)
        return range(len(self.rows))[first : bisect.bisect_right(self._ends, high)]

    @contextlib.contextmanager
    def _open(self) -> Generator[Any]:
        from pyarrow.parquet import ParquetFile

        with (
            _as_config_error(self._path, self._options, "Parquet"),
            ParquetFile(self._path, metadata=self._metadata, page_checksum_verification=True) as parquet,
        ):
            yield parquet

    def block(self, index: int, line: int | None = None) -> DocumentBlock:
        first = self._first[index]

        @functools.cache
        def column() -> Any:
            """Return the texts of the row group, or the reason why it is damaged."""
            try:
                with self._open() as parquet:
                    return parquet.read_row_group(index, columns=self._names).select(self._names)
            except ValueError as error:
                return reason_of(error.__cause__ or error).rstrip(".")

        def read(row: int) -> Document:
            where = f"{self._path!r} row {first + row}"
            if isinstance(texts := column(), str):
                return UnusableDocument(where, f"is in a damaged row group: {texts}")
            return _document(texts, row, self.columns, where, self._options)

        def sizes() -> list[int]:
            has_texts = self.rows[index] and not isinstance(column(), str)
            return _sizes(column(), self._options) if has_texts else [0] * self.rows[index]

        place = self._ends[index], self._ends[index + 1]
        return DocumentBlock(self.rows[index], read, place=place, sizes=sizes, where=lambda row: f"row {first + row}")

    def check(self) -> None:
        """Do nothing: opening the file has checked its schema."""


class ArrowRows(DataFile):
    """A stream or a file of Arrow, as ``datasets`` saves it, with one block per record batch.

    Raises ConfigError for another schema.
    """

    blocks: int | None = None

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self._file = file
        self._options = options
        self._batches = self._read()
        self._index = 0
        self._first = 1
        self._passed = 0
        """The bytes of the batches before the present one."""
        self._damage = ""
        self._batch = next(self._batches, None)
        self.holds_ids = INPUT_IDS in self._names

    @property
    def damage(self) -> str:
        return self._damage

    def _read(self) -> Iterator[Any]:
        from pyarrow import OSFile, ipc

        path = self._file.path
        with _as_config_error(path, self._options, "Arrow"), OSFile(path) as file:
            has_footer = first_bytes(path, 6) == b"ARROW1"
            reader = ipc.open_file(file) if has_footer else ipc.open_stream(file)
            self._names = _columns(reader.schema, path, self._options, ".arrow")
            self.columns = reader.schema.names
            yield from map(reader.get_batch, range(reader.num_record_batches)) if has_footer else reader

    def block(self, index: int, line: int | None = None) -> DocumentBlock | None:
        assert index >= self._index, "a stream is read in order"
        while self._batch is not None and self._index < index:
            self._index = self._index + 1
            self._first = self._first + self._batch.num_rows
            self._passed += self._batch.nbytes
            try:
                self._batch = next(self._batches, None)
            except ValueError as error:  # a truncated file
                self._batch = None
                self._damage = f"cannot be read to its end: {error.__cause__}"
                rest = UnusableDocument(repr(self._file.path), self._damage, is_damage=True)
                return DocumentBlock(1, lambda _, rest=rest: rest, place=(1.0, 1.0)) if self._index == index else None
        if self._batch is None:
            return None
        texts = self._batch.select(self._names)
        first = self._first
        path = self._file.path
        share = min(1.0, self._passed / self._file.size)
        return DocumentBlock(
            len(texts),
            lambda row: _document(texts, row, self.columns, f"{path!r} row {first + row}", self._options),
            place=(share, share),
            sizes=lambda: _sizes(texts, self._options),
            where=lambda row: f"row {first + row}",
            memory=self._batch.nbytes,
        )

    def check(self) -> None:
        """Do nothing: opening the file has checked its schema."""
