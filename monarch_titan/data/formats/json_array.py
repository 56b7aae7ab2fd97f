"""A ``.json`` file with one array of rows, as which ShareGPT and Alpaca data is published. It is read as a stream."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from monarch_titan.data.decompression import PART, TextContent
from monarch_titan.data.documents import (
    LONGEST_DOCUMENT,
    DataFile,
    Document,
    DocumentBlock,
    ReadOptions,
    UnusableDocument,
    parse_json_line,
)
from monarch_titan.data.file_ranges import FileRange, suffixes
from monarch_titan.data.formats.text_formats import JSON_BLOCK, require_usable_row

OPENING = re.compile(rb"(?:\xef\xbb\xbf)?\s*\[\s*(?=\{)")
SEPARATOR = re.compile(r"[ \t\r\n,]*")


def is_json_array(file: FileRange) -> bool:
    if suffixes(file.path)[0] != ".json" or file.start:
        return False
    return OPENING.match(TextContent(file, "utf-8").read(0, PART)) is not None


class JsonArray(DataFile):
    """A file whose blocks each have the rows in about ``JSON_BLOCK`` bytes."""

    blocks: int | None = None

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self._file = file
        self._options = options
        self._content = TextContent(file, options.encoding)
        self._blocks = enumerate(self._read())
        self._damage = ""

    @property
    def damage(self) -> str:
        return self._damage

    def block(self, index: int, line: int | None = None) -> DocumentBlock | None:
        return next((block for number, block in self._blocks if number == index), None)

    def check(self) -> None:
        require_usable_row(self, self._options, self._content)

    def _read(self) -> Iterator[DocumentBlock]:
        opening = OPENING.match(self._content.read(0, PART))
        offset = opening.end() if opening else 0
        count = 0
        size = JSON_BLOCK
        while True:
            content = self._content.read(offset, size)
            rows, length = _whole_rows(content)
            if rows:
                yield self._block(rows, count, (self._content.used or offset) / self._file.size)
                count += len(rows)
                offset += length
                size = JSON_BLOCK
            elif len(content) == size < LONGEST_DOCUMENT:
                size *= 2
            else:
                break
        if content.strip(b" \t\r\n,") != b"]":
            self._damage = self._content.damage or f"is not JSON after its row {count}, so the rest of it is not read"
            rest = UnusableDocument(repr(self._file.path), self._damage, is_damage=True)
            yield DocumentBlock(1, lambda _: rest, place=(1.0, 1.0))

    def _block(self, rows: list[bytes], earlier: int, share: float) -> DocumentBlock:
        def where(row: int) -> str:
            return f"row {earlier + row + 1}"

        def read(row: int) -> Document:
            return parse_json_line(rows[row], f"{self._file.path!r} {where(row)}", self._options)

        sizes = list(map(len, rows))
        return DocumentBlock(len(rows), read, 0, (share, share), lambda: sizes, where, sum(sizes))


def _whole_rows(content: bytes) -> tuple[list[bytes], int]:
    """Return the JSON values at the start of some bytes, and the position after the last."""
    text = content.decode("latin-1")  # one character for each byte
    decoder = json.JSONDecoder(strict=False)
    rows = []
    end = 0
    while separator := SEPARATOR.match(text, end):
        try:
            _, end = decoder.raw_decode(text, separator.end())
        except (ValueError, RecursionError):
            break
        rows.append(content[separator.end() : end])
    return rows, end
