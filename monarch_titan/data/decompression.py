"""The bytes of a text file, decompressed and converted to UTF-8."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import json
import lzma
import zlib
from collections.abc import Iterator
from typing import Any

from monarch_titan.data.file_handles import OpenFile
from monarch_titan.data.file_ranges import FileRange, suffixes

UTF_8 = "utf-8"

REPLACEMENT = "\ufffd"

MAX_BAD_SHARE = 0.01
"""The share of a plain text's characters that may be bad bytes."""

FEW_BAD_BYTES = 2

PART = 2**16
"""Bytes per read of a stream. A fixed size makes a damaged stream end at the same byte in every process."""

EMPTY_BZIP2 = 14
"""Bytes of a bzip2 stream without any text."""


def bom_encoding(start: bytes) -> str | None:
    """Return the encoding that a byte order mark indicates, if any."""
    encoding = json.detect_encoding(start)
    return encoding if encoding in ("utf-8-sig", "utf-16", "utf-32") else None  # its other answers are guesses


def read_range(file: FileRange, offset: int, size: int, opened: OpenFile | None = None) -> bytes:
    """Return ``size`` of a file's stored bytes from ``offset`` on, or fewer at the end of its listed bytes."""
    return (opened or OpenFile(file.path)).read(file.start + offset, min(size, file.size - offset))


class _Stored(io.RawIOBase):
    """The stored bytes of a file."""

    def __init__(self, file: FileRange, opened: OpenFile) -> None:
        self._file = file
        self._opened = opened
        self.offset = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        content = read_range(self._file, self.offset, len(buffer), self._opened)
        buffer[: len(content)] = content
        self.offset += len(content)
        return len(content)


class _Streams(io.RawIOBase):
    """The streams of an xz or bzip2 file.

    Python's readers silently end at the zeros that may stand between them, and at a stream whose start is damaged.
    """

    def __init__(self, file: io.BufferedReader, decoder: bz2.BZ2Decompressor | lzma.LZMADecompressor) -> None:
        self._file = file
        self._decoder = decoder
        self._damage: OSError | None = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if self._damage:
            raise self._damage
        content = b""
        while not content:
            stored = b""
            if begins := self._decoder.eof:
                stored = self._decoder.unused_data.lstrip(b"\0")
                while not stored and (chunk := self._file.read(PART)):
                    stored = chunk.lstrip(b"\0")
                if not stored or self._is_trailer(stored):
                    return 0
                self._decoder = type(self._decoder)()
            elif self._decoder.needs_input and not (stored := self._file.read(io.DEFAULT_BUFFER_SIZE)):
                raise EOFError("the file ends before its last stream does")
            try:
                content = self._decoder.decompress(stored, len(buffer))
            except OSError as error:  # of bzip2
                if not begins:
                    raise
                self._damage = error  # for the next read, since a read that fails drops the earlier streams' last text
                return 0
        buffer[: len(content)] = content
        return len(content)

    def _is_trailer(self, stored: bytes) -> bool:
        """Return whether a file ends in bytes that are too few for a stream. bzip2 accepts them, and xz does not."""
        is_short = isinstance(self._decoder, bz2.BZ2Decompressor) and len(stored) < EMPTY_BZIP2
        return is_short and not b"BZh".startswith(stored[:3]) and not self._file.peek(1)


def _decompressed(file: io.BufferedReader, compression: str) -> Any:
    if compression in (".zst", ".zstd"):
        from pyarrow import CompressedInputStream

        return CompressedInputStream(file, "zstd")
    if decoder := {".xz": lzma.LZMADecompressor, ".bz2": bz2.BZ2Decompressor}.get(compression):
        return io.BufferedReader(_Streams(file, decoder()))
    return gzip.open(file) if compression else file


class TextContent:
    """Reads byte ranges of a file's text.

    A compressed file, or one in another encoding, is a stream: a range before the previous one restarts it. Errors of
    the file system raise OSError, because skipping data for them would make the samples depend on the attempt.
    """

    def __init__(self, file: FileRange, encoding: str) -> None:
        self._file = file
        self._encoding = encoding
        self.damage = ""
        """The reason why the stream ended early, once a read has reached that point."""
        self.used = 0
        """The stored bytes that a stream has passed."""
        self._opened = OpenFile(file.path)
        plain = not file.compressed and _decoder(read_range(file, 0, 4, self._opened), encoding) is None
        self.size = file.size if plain else None
        """Length in bytes; None for a stream."""
        self._chunks: Iterator[bytes] | None = None
        self._start = 0
        self._buffer = bytearray()

    def read(self, offset: int, size: int) -> bytes:
        """Return ``size`` bytes from ``offset`` on, or fewer at the end."""
        if self.size is None:
            self._fill(offset, size)
        elif self._chunks is None:
            return read_range(self._file, offset, size, self._opened)
        return bytes(self._buffer[offset - self._start : offset - self._start + size])

    def keep_whole(self, limit: int) -> None:
        """Hold an intact stream of up to ``limit`` bytes in memory, so that it can be read in any order."""
        if self.size is None and (length := self.length(0, limit + 1)) <= limit and not self.damage:
            self.size = length

    def length(self, offset: int, limit: int) -> int:
        """Return the length in bytes, up to a limit. A stream keeps what it has from ``offset`` on."""
        if self.size is not None:
            return min(self.size, limit)
        self._fill(offset, limit - offset)
        return min(self._start + len(self._buffer), limit)

    def _fill(self, offset: int, size: int) -> None:
        if self._chunks is None or offset < self._start:
            self._chunks = self._stream()
            self._start = 0
            self._buffer = bytearray()
        while True:
            passed = min(offset - self._start, len(self._buffer))
            del self._buffer[:passed]
            self._start += passed
            if len(self._buffer) >= size or (chunk := next(self._chunks, None)) is None:
                return
            self._buffer += chunk

    def _stream(self) -> Iterator[bytes]:
        """Yield the text in chunks, up to the first damage."""
        stored = _Stored(self._file, self._opened)
        encoding = self._encoding
        self.used = 0
        try:
            stream = _decompressed(io.BufferedReader(stored, PART), suffixes(self._file.path)[1])
            chunk = stream.read(PART)
            decoder = _decoder(chunk, encoding)
            encoding = bom_encoding(chunk) or encoding
            if decoder and has_few_bad_bytes(chunk, encoding):
                decoder.errors = "replace"
            while chunk:
                yield decoder.decode(chunk).encode() if decoder else chunk
                self.used = stored.offset
                chunk = stream.read(PART)
            stream.read(1)  # ``_Streams`` may have held back an error
            if decoder:
                yield decoder.decode(b"", final=True).encode()
            return
        except UnicodeError:
            self.damage = f"is not {encoding}: name its encoding in dataloader.encoding"
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            if getattr(error, "errno", None) is not None:
                raise
            self.damage = f"cannot be decompressed to its end: {str(error).rstrip('.')}"
            if "too much memory" in str(error):
                self.damage = "has a window above 128 MiB: recompress it with zstd -dc --long=31 FILE | zstd -o NEW"


def _decoder(start: bytes, encoding: str) -> codecs.IncrementalDecoder | None:
    codec = codecs.lookup(bom_encoding(start) or encoding)
    return None if codec.name in (UTF_8, "utf-8-sig") else codec.incrementaldecoder()


def has_few_bad_bytes(start: bytes, encoding: str) -> bool:
    """Return whether the start of a text is in an encoding, except for some damage.

    A text in cp1252 may have few accents, but then none of them is valid UTF-8.
    """
    text = codecs.getincrementaldecoder(bom_encoding(start) or encoding)("replace").decode(start, len(start) < PART)
    rest = text.replace(REPLACEMENT, "").replace("\0", "")
    bad = len(text) - len(rest)
    return bad <= MAX_BAD_SHARE * len(text) and (bad <= FEW_BAD_BYTES or not rest.isascii())
