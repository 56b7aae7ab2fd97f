"""A long or compressed plain text as one document in chunks. Positions in checkpoints depend on the sizes here."""

from __future__ import annotations

from monarch_titan.data.decompression import UTF_8, TextContent
from monarch_titan.data.documents import (
    CHUNK,
    CONTEXT,
    WORD_END,
    MendedText,
    ReadOptions,
    TextChunk,
    UnusableDocument,
    lenient_text,
    read_text,
)
from monarch_titan.data.file_ranges import FileRange

BEFORE = 2**11
AFTER = 2**12
"""Bytes around a chunk, which hold the characters that usually decide where it is cut from its neighbors."""


class LongText:
    """The chunks are byte ranges that begin with a whole character. The last one also has the rest."""

    chunk_size = CHUNK

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self._where = repr(file.path)
        self._start = file.start
        self.content = TextContent(file, options.encoding)

    def count(self, present: int, limit: int) -> int:
        length = self.content.length(max(0, (present - 1) * CHUNK), limit * CHUNK)
        return max(1, length // CHUNK)

    def where(self, index: int) -> str:
        return f"byte {self._start + index * CHUNK}"

    def read(self, index: int) -> str | TextChunk | UnusableDocument:
        if self.content.size is not None:  # a stream could not go back for more
            chunk = self._read(index, BEFORE)
            if not (index and isinstance(chunk, TextChunk)) or WORD_END.search(chunk.before[-CONTEXT // 2 :]):
                return chunk
        return self._read(index, CHUNK)

    def _read(self, index: int, bytes_before: int) -> str | TextChunk | UnusableDocument:
        is_last = self.count(index, index + 2) == index + 1
        offset = max(0, index * CHUNK - bytes_before)
        start = index * CHUNK - offset
        content = self.content.read(offset, start + (2 * CHUNK if is_last else CHUNK + AFTER))
        if is_last and self.content.damage:
            return UnusableDocument(self._where, self.content.damage)
        if is_last and not index:
            return read_text(content, UTF_8, self._where)
        end = len(content) if is_last else _whole_character(content, start + CHUNK)
        start = _whole_character(content, start) if index else 0
        verdict = read_text(content[start:end], UTF_8, f"{self._where} from byte {self._start + offset + start}")
        if isinstance(verdict, UnusableDocument) and verdict.broken:  # white space alone is a part of the text
            return verdict
        before, text, after = map(lenient_text, (content[:start], content[start:end], content[end:]))
        text = text if index else text.removeprefix("\ufeff")
        return TextChunk(before, text, after, verdict.where if isinstance(verdict, MendedText) else "")


def _whole_character(content: bytes, offset: int) -> int:
    """Return the first offset from a given one that is neither within a character nor within a line end."""
    if content[offset - 1 : offset + 1] == b"\r\n":
        return offset + 1
    return next((each for each in range(offset, offset + 3) if content[each] & 0xC0 != 0x80), offset + 3)
