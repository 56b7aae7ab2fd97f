"""Plain text and JSON Lines files as blocks of documents.

The blocks of a text file are byte ranges of a fixed size, moved to the next line end, so they need no index. Positions
in checkpoints depend on the sizes in this module.
"""

from __future__ import annotations

import functools
import io
import re

from monarch_titan.data.decompression import PART, UTF_8, TextContent, has_few_bad_bytes, read_range
from monarch_titan.data.documents import (
    LONGEST_DOCUMENT,
    DataFile,
    Document,
    DocumentBlock,
    ReadOptions,
    UnusableDocument,
    decode,
    parse_json_line,
    read_text,
)
from monarch_titan.data.file_ranges import WHOLE_TEXT, FileRange

TEXT_BLOCK = 2**18
"""Approximate bytes of the documents into which a longer text is cut."""

JSON_BLOCK = 2**20

CHECKED_LINES = 8
"""Lines checked before a run, at each of several offsets."""

CUTS = (rb"\n\r?\n", rb"\n", rb" ", rb"(?=[^\x80-\xbf])")
"""Places to cut a long text, best first: after a paragraph, a line, a word or a character."""


def _where(file: FileRange) -> str:
    return f"{file.path!r} (from byte {file.start})" if file.start else repr(file.path)


class WholeText(DataFile):
    """An uncompressed file that is one document. Only the shard that owns the document opens it."""

    blocks: int | None = 1

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self._file = file
        self._options = options

    def block(self, index: int, line: int | None = None) -> DocumentBlock:
        file = self._file
        encoding = self._options.encoding
        where = repr(self._file.path)
        return DocumentBlock(1, lambda _: read_text(read_range(file, 0, file.size), encoding, where))

    def check(self) -> None:
        start = read_range(self._file, 0, PART)
        text = decode(start, self._options.encoding, repr(self._file.path), whole=len(start) < PART)
        if isinstance(text, UnusableDocument) and not has_few_bad_bytes(start, self._options.encoding):
            raise self._options.error("hold text", text)


class CutText(DataFile):
    """A long or compressed plain text with one document per block, for samples of it and for earlier runs."""

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self._where = _where(file)
        self._options = options
        self._content = TextContent(file, options.encoding)
        self.blocks = None if self._content.size is None else -(-self._content.size // TEXT_BLOCK)

    @property
    def damage(self) -> str:
        return self._content.damage

    def block(self, index: int, line: int | None = None) -> DocumentBlock | None:
        if self.blocks is not None:
            return DocumentBlock(1, lambda _: self._piece(index))
        length = len(self._content.read(index * TEXT_BLOCK, TEXT_BLOCK + 1)) if self._whole is None else 0
        if index and not length:
            return None
        damage = self._content.damage if length <= TEXT_BLOCK else ""
        unreadable = UnusableDocument(self._where, damage, is_damage=True)
        return DocumentBlock(1, lambda _: unreadable if damage else self._piece(index))

    @functools.cached_property
    def _whole(self) -> bytes | None:
        """The content of a stream that is short enough to be one document."""
        if self.blocks is not None:
            return None
        start = self._content.read(0, WHOLE_TEXT + 1)
        return start if len(start) <= WHOLE_TEXT else None

    def _piece(self, index: int) -> str | UnusableDocument:
        content = self._whole
        where = self._where
        if content is None:
            content = self._content.read(index * TEXT_BLOCK, 2 * TEXT_BLOCK)
            start = _first_cut(content[:TEXT_BLOCK]) if index else 0
            content = content[start : TEXT_BLOCK + _first_cut(content[TEXT_BLOCK:])]
            where += f" from byte {index * TEXT_BLOCK + start}"
        return read_text(content, UTF_8, where)

    def check(self) -> None:
        start = self._content.read(0, PART)
        text = decode(start, UTF_8, self._where, whole=len(start) < PART)
        if self._content.damage:
            raise self._options.error("hold text", UnusableDocument(self._where, self._content.damage))
        if isinstance(text, UnusableDocument) and not has_few_bad_bytes(start, UTF_8):
            raise self._options.error("hold text", text)


def _first_cut(content: bytes) -> int:
    """Return the offset of the best cut in a block. A cut at its end would leave the last piece empty."""
    found = (re.search(cut, content) for cut in CUTS)
    return next((match.end() for match in found if match and match.end() < len(content)), len(content))


class JsonLines(DataFile):
    """A file with one document per line. A block has the lines that begin in its byte range, except blank ones."""

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self.where = _where(file)
        self._file = file
        self._options = options
        self._content = TextContent(file, options.encoding)
        self.blocks = None if self._content.size is None else -(-self._content.size // JSON_BLOCK)
        self._returns = self._ends_in_returns()

    @property
    def damage(self) -> str:
        return self._content.damage

    def _ends_in_returns(self) -> bool:
        """Return whether lines end in a bare carriage return, and the file would otherwise be one unusable line."""
        for size in (PART, WHOLE_TEXT):
            start = self._content.read(0, size)
            if start.partition(b"\n")[2].strip():
                return False
        if b"\r" not in start:
            return False
        first = next((line for line in start.splitlines() if line.strip()), b"")
        first, whole = (parse_json_line(each, "", self._options) for each in (first, start))
        return not isinstance(first, UnusableDocument) or isinstance(whole, UnusableDocument)

    def read(self, offset: int, size: int) -> bytes:
        """Return a byte range, with line feeds as line ends."""
        content = self._content.read(offset, size)
        return content.replace(b"\r", b"\n") if self._returns else content

    def blocks_between(self, low: float, high: float) -> range:
        offset = max(0, int(low * self._file.size) - 1)
        earliest = max(0, offset - LONGEST_DOCUMENT - JSON_BLOCK)
        while offset > earliest:  # to the beginning of its line
            start = max(earliest, offset - PART)
            if found := self.read(start, offset - start).rfind(b"\n") + 1:
                offset = start + found
                break
            offset = start
        return range(self.blocks or 0)[offset // JSON_BLOCK : int(high * self._file.size + 1) // JSON_BLOCK + 1]

    def lines(self, index: int) -> list[bytes] | None:
        """Return the lines that begin in a block's range, or None if the range is beyond the end."""
        return None if (found := self._lines_at(index)) is None else found[1]

    def _lines_at(self, index: int) -> tuple[int, list[bytes]] | None:
        """Return those lines, after the offset of the first."""
        before = min(index, 1)  # the byte before the range tells whether a line begins with it
        offset = index * JSON_BLOCK - before
        length = JSON_BLOCK + before
        size = JSON_BLOCK + PART
        content = self.read(offset, size)
        if index and len(content) <= before:
            return None
        start = content.find(b"\n", 0, length - 1) + 1 if index else 0
        if index and not start:
            return offset, []
        while not (end := content.find(b"\n", length - 1) + 1) and len(content) == size < LONGEST_DOCUMENT + length:
            size = min(2 * size, LONGEST_DOCUMENT + length)
            content = self.read(offset, size)
        return offset + start, io.BytesIO(content[start : end or None]).readlines()

    def block(self, index: int, line: int | None = None) -> DocumentBlock | None:
        if (found := self._lines_at(index)) is None:
            return None
        offset, lines = found
        rows = [number for number, content in enumerate(lines) if not content.isspace()]
        origin = f" after byte {index * JSON_BLOCK}" if line is None and index else ""
        damage = self._content.damage
        if damage and len(self.read(index * JSON_BLOCK, JSON_BLOCK + 1)) > JSON_BLOCK:
            damage = ""  # only the last block reports it

        def read(row: int) -> Document:
            if row == len(rows):
                return UnusableDocument(self.where, damage, is_damage=True)
            return parse_json_line(lines[rows[row]], f"{self.where} {where(row)}", self._options)

        def where(row: int) -> str:
            return "end" if row == len(rows) else f"line {(line or 0) + rows[row] + 1}{origin}"

        def sizes() -> list[int]:
            return [len(lines[row]) for row in rows] + [0] * bool(damage)

        memory = sum(map(len, lines))
        stored = (offset, offset + memory) if self.blocks else (self._content.used,) * 2
        place = stored[0] / self._file.size, stored[1] / self._file.size
        return DocumentBlock(len(rows) + bool(damage), read, len(lines), place, sizes, where, memory)

    def check(self) -> None:
        require_usable_row(self, self._options, self._content)


def require_usable_row(file: DataFile, options: ReadOptions, content: TextContent) -> None:
    """Sample the rows of a JSON file, and raise ConfigError if all of these are unusable."""
    first = None
    blocks = file.blocks or 3
    for index in sorted({blocks * third // 3 for third in range(3)}):
        if (block := file.block(index)) is None:
            break
        for start in (block.documents * third // 3 for third in range(3)):
            for document in map(block.read, range(start, block.documents)[:CHECKED_LINES]):
                if not isinstance(document, UnusableDocument) or document.is_unwanted:
                    return
                first = first or document
    if first is not None:
        rule = f'hold JSON objects with a string field "{options.text_field}", one per line'
        rule = "hold chats that can be trained" if first.is_chat else rule
        raise options.error("hold readable files" if first.why == content.damage else rule, first)
