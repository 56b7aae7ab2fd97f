"""Reads documents from text, JSON Lines and Parquet files, one block at a time, and identifies unusable ones.

A *document* is a whole ``.txt``, ``.md`` or ``.py`` file, a line of a ``.jsonl`` file or a row of a ``.parquet`` file.
Text is UTF-8 unless a file's byte order mark or the caller specifies another encoding.
"""

from __future__ import annotations

import codecs
import functools
import io
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, ClassVar, Protocol

from monarch_titan.errors import ConfigError

UTF_8 = "utf-8"

# Order matters: the UTF-32 mark begins with the UTF-16 mark.
BYTE_ORDER_MARKS = {codecs.BOM_UTF32_LE: "utf-32", codecs.BOM_UTF32_BE: "utf-32", codecs.BOM_UTF16_LE: "utf-16"} | {
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}


def dataset_error(rule: str, value: object) -> ConfigError:
    """Return the error for a dataset that is unusable as a whole."""
    return ConfigError(f"dataloader.dataset_path must {rule}, got {value}.")


@dataclass(frozen=True, slots=True)
class Unusable:
    """A document that cannot be used for training."""

    where: str
    why: str
    broken: bool = True
    """Whether the document is malformed rather than empty. Many datasets contain empty documents."""

    def __str__(self) -> str:
        return f"{self.where} {self.why}"


class Block(Protocol):
    """Documents of one file that are read together."""

    @property
    def documents(self) -> int:
        """Number of documents in the block."""

    @classmethod
    def check(cls, file: Path, encoding: str) -> bool:
        """Sample a file and return whether it holds a document. Raises ConfigError if the whole file looks unusable."""

    @classmethod
    def blocks(cls, file: Path, encoding: str = UTF_8) -> Iterator[Block]:
        """Yield the blocks of a file, in order."""

    def read(self, indices: Sequence[int]) -> Iterator[str | Unusable]:
        """Yield the documents at these indices of the block, in the given order."""


@dataclass(frozen=True, slots=True)
class PlainText:
    """A file that is one document."""

    CHECKED: ClassVar[int] = 2**16
    """Bytes checked before a run."""

    file: Path
    encoding: str = UTF_8
    documents: int = 1

    @classmethod
    def check(cls, file: Path, encoding: str) -> bool:
        with file.open("rb") as stream:
            content = stream.read(cls.CHECKED)
            text = _decode(content, encoding, repr(str(file)), whole=len(content) < cls.CHECKED)
            if isinstance(text, Unusable):
                raise dataset_error("hold text", text)
        return True

    @classmethod
    def blocks(cls, file: Path, encoding: str = UTF_8) -> Iterator[PlainText]:
        yield cls(file, encoding)

    def read(self, indices: Sequence[int]) -> Iterator[str | Unusable]:
        for _ in indices:
            yield _text(_decode(self.file.read_bytes(), self.encoding, repr(str(self.file))), repr(str(self.file)))


def _bom_encoding(start: bytes) -> str | None:
    """Return the encoding that a byte order mark indicates, if any."""
    return next((name for mark, name in BYTE_ORDER_MARKS.items() if start.startswith(mark)), None)


def _decode(content: bytes, encoding: str, where: str, *, whole: bool = True) -> str | Unusable:
    """Decode bytes. Unless ``whole`` is set, the last character may be truncated."""
    encoding = _bom_encoding(content) or encoding
    try:
        text = codecs.getincrementaldecoder(encoding)().decode(content, final=whole)
    except UnicodeDecodeError as error:
        line, byte = len(content[: error.start + 1].splitlines()), content[error.start]
        location = f" in line {line}" if len(content.splitlines()) > 1 else ""
        return Unusable(
            where, f"is not {encoding} (byte 0x{byte:02x}{location}): name its encoding in dataloader.encoding"
        )
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")  # the same tokens on every platform
    if "\0" in text:
        return Unusable(where, "has NUL characters, which suggests another encoding: name it in dataloader.encoding")
    return text


def _text(text: object, where: str) -> str | Unusable:
    """Validate the text of a document."""
    if isinstance(text, Unusable):
        return text
    if not isinstance(text, str):
        return Unusable(where, f'has no string in "text" but {json.dumps(text, default=str)[:80]}')
    if not text.strip():
        return Unusable(where, "is empty", broken=False)
    # JSON can escape half of a surrogate pair, which no tokenizer can encode.
    return text.encode(errors="replace").decode()


@functools.lru_cache(maxsize=1)
def _to_utf8(file: Path, encoding: str) -> bytes:
    return file.read_bytes().decode(encoding).encode()


class _LineFeeds(io.FileIO):
    """A file that reads each carriage return as a line feed, which preserves byte offsets."""

    def readinto(self, buffer: Any) -> int | None:
        count = super().readinto(buffer)
        if count:
            buffer[:count] = bytes(buffer[:count]).replace(b"\r", b"\n")
        return count


@dataclass(frozen=True, slots=True)
class JsonLines:
    """Up to ``SIZE`` consecutive lines of a ``.jsonl`` file. Blank lines do not count."""

    SIZE: ClassVar[int] = 1024
    CHECKED: ClassVar[int] = 8
    """Lines checked before a run, at each of three offsets."""

    file: Path
    offset: int
    """Byte offset of the block's first line, after converting the file to UTF-8."""
    line: int
    """Number of that line in the file, from 1."""
    documents: int
    encoding: str = UTF_8
    returns: bool = False
    """Whether lines end in a bare carriage return."""

    @classmethod
    def check(cls, file: Path, encoding: str) -> bool:
        seen: list[str | Unusable] = []
        with cls._open(file, encoding, cls._ends_in_returns(file, encoding)) as stream:
            size = stream.seek(0, io.SEEK_END)
            for part in range(3):
                stream.seek(size * part // 3)
                if part:
                    stream.readline()  # the rest of a line
                lines = (content for content in stream if not content.isspace())
                seen += [
                    _parse_json_line(content, repr(str(file)))
                    for content, _ in zip(lines, range(cls.CHECKED), strict=False)
                ]
        if seen and all(isinstance(row, Unusable) for row in seen):
            first = next(cls._first_document(file, encoding).read([0]))
            raise dataset_error('hold JSON objects with a string field "text", one per line', first)
        return bool(seen)

    @classmethod
    def _first_document(cls, file: Path, encoding: str) -> JsonLines:
        returns = cls._ends_in_returns(file, encoding)
        return cls(file, offset=0, line=1, documents=1, encoding=encoding, returns=returns)

    @classmethod
    def blocks(cls, file: Path, encoding: str = UTF_8) -> Iterator[JsonLines]:
        offset, first, count, end = 0, 1, 0, 0
        returns = cls._ends_in_returns(file, encoding)
        with cls._open(file, encoding, returns) as stream:
            for line, content in enumerate(stream, start=1):
                end += len(content)
                count += not content.isspace()
                if count == cls.SIZE:
                    yield cls(file, offset, first, count, encoding, returns)
                    offset, first, count = end, line + 1, 0
        if count:
            yield cls(file, offset, first, count, encoding, returns)

    def read(self, indices: Sequence[int]) -> Iterator[str | Unusable]:
        lines = list(self._lines())
        for index in indices:
            line, content = lines[index]
            yield _parse_json_line(content, f"{str(self.file)!r} line {line}")

    @staticmethod
    def _open(file: Path, encoding: str, returns: bool = False) -> BinaryIO:
        """Open a file as UTF-8, transcoding if needed. With ``returns``, carriage returns become line feeds."""
        with file.open("rb") as stream:
            start = stream.read(4)
        encoding = _bom_encoding(start) or encoding
        if encoding in (UTF_8, "utf-8-sig"):
            return io.BufferedReader(_LineFeeds(file)) if returns else file.open("rb")
        try:
            content = _to_utf8(file, encoding)
        except UnicodeDecodeError as error:
            raise dataset_error(f"hold text in {encoding}", f"{str(file)!r}, which is not") from error
        return io.BytesIO(content.replace(b"\r", b"\n") if returns else content)

    @classmethod
    def _ends_in_returns(cls, file: Path, encoding: str) -> bool:
        """Whether the lines of a file end in a bare carriage return.

        True only if the file would otherwise be a single unusable line, so positions in checkpoints stay valid.
        """
        with cls._open(file, encoding) as stream:
            while part := stream.read(2**16):
                if (end := part.find(b"\n")) >= 0:
                    if (part[end:] + stream.read(2**16)).strip():
                        return False
                    break
        with cls._open(file, encoding, returns=True) as stream:
            first = next((line for line in stream if not line.isspace()), b"")
            if not isinstance(_parse_json_line(first, ""), Unusable):
                return True
            stream.seek(0)
            return isinstance(_parse_json_line(stream.read(), ""), Unusable)  # else one document over several lines

    def _lines(self) -> Iterator[tuple[int, bytes]]:
        """Yield the number and bytes of each non-blank line in the block."""
        left = self.documents
        with self._open(self.file, self.encoding, self.returns) as stream:
            stream.seek(self.offset)
            for line, content in enumerate(stream, start=self.line):
                if not left:
                    return
                if not content.isspace():
                    left -= 1
                    yield line, content


def _parse_json_line(content: bytes, where: str) -> str | Unusable:
    """Return the field "text" of one line of JSON."""
    line = _decode(content, UTF_8, where)
    if isinstance(line, Unusable):
        return line
    try:
        document: Any = json.loads(line)
    except (ValueError, RecursionError):  # an integer can be too long, too
        return Unusable(where, f"is not JSON: {line.strip()[:80]!r}")
    if not isinstance(document, dict) or "text" not in document:
        return Unusable(where, f'is not a JSON object with a field "text": {line.strip()[:80]!r}')
    return _text(document["text"], where)


@dataclass(frozen=True, slots=True)
class RowGroup:
    """One row group of a ``.parquet`` file."""

    file: Path
    index: int
    row: int
    """Number of its first row in the file, from 1."""
    documents: int

    @classmethod
    def check(cls, file: Path, encoding: str) -> bool:
        return any(group.documents for group in cls.blocks(file, encoding))

    @classmethod
    def blocks(cls, file: Path, encoding: str = UTF_8) -> Iterator[RowGroup]:
        # pyarrow takes a quarter of a second to import, and the other formats do not need it.
        from pyarrow import ArrowException
        from pyarrow.parquet import ParquetFile
        from pyarrow.types import is_dictionary, is_large_string, is_string, is_string_view

        try:
            with ParquetFile(file) as parquet:
                schema, metadata = parquet.schema_arrow, parquet.metadata
        except (ArrowException, OSError) as error:
            reason = str(error).splitlines()[0].rstrip(".")
            raise dataset_error("hold Parquet data in every .parquet file", f"{str(file)!r}: {reason}") from error
        if "text" not in schema.names:
            columns = ", ".join(schema.names) or "none"
            raise dataset_error('hold a column "text" in every .parquet file', f"{str(file)!r} with columns: {columns}")
        kind = schema.field("text").type
        value = kind.value_type if is_dictionary(kind) else kind
        if not (is_string(value) or is_large_string(value) or is_string_view(value)):
            raise dataset_error(
                'hold strings in the column "text" of every .parquet file', f"{str(file)!r} with {kind}"
            )
        row = 1
        for index in range(metadata.num_row_groups):
            documents = metadata.row_group(index).num_rows
            yield cls(file, index, row, documents)
            row += documents

    def read(self, indices: Sequence[int]) -> Iterator[str | Unusable]:
        from pyarrow.parquet import ParquetFile

        with ParquetFile(self.file) as parquet:
            column = parquet.read_row_group(self.index, columns=["text"]).column("text")
        for index in indices:
            yield _text(column[index].as_py(), f"{str(self.file)!r} row {self.row + index}")


KINDS: dict[str, type[Block]] = {
    ".jsonl": JsonLines,
    ".md": PlainText,
    ".parquet": RowGroup,
    ".py": PlainText,
    ".txt": PlainText,
}
"""Lower-case file suffix -> block class."""
