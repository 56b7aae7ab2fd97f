"""The bytes of a text file, decompressed and converted to UTF-8."""

from __future__ import annotations

import bz2
import codecs
import gzip
import lzma
import os
import zlib
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

UTF_8 = "utf-8"

# Order matters: the UTF-32 mark begins with the UTF-16 mark.
BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}

PART = 2**16
"""Bytes per read of a stream. A fixed size makes a damaged stream end at the same byte in every process."""


def _open_zstd(file: BinaryIO) -> Any:
    from pyarrow import CompressedInputStream

    return CompressedInputStream(file, "zstd")


COMPRESSIONS: dict[str, Callable[[BinaryIO], Any]] = {
    ".bz2": bz2.open,
    ".gz": gzip.open,
    ".xz": lzma.open,
    ".zst": _open_zstd,
    ".zstd": _open_zstd,
}


def suffixes(name: str) -> tuple[str, str]:
    """Return the lower-case suffixes of a file's format and of its compression, which may be empty."""
    stem, last = os.path.splitext(name.lower())
    return (os.path.splitext(stem)[1], last) if last in COMPRESSIONS else (last, "")


def bom_encoding(start: bytes) -> str | None:
    """Return the encoding that a byte order mark indicates, if any."""
    return next((name for mark, name in BYTE_ORDER_MARKS.items() if start.startswith(mark)), None)


class Content:
    """Reads byte ranges of a file's text.

    A compressed file, or one in another encoding, is a stream: a range before the previous one restarts it. Errors of
    the file system raise OSError, because skipping data for them would make the samples depend on the attempt.
    """

    def __init__(self, path: str, encoding: str) -> None:
        self._path, self._encoding = path, encoding
        self.damage = ""
        """The reason why the stream ended early, once a read has reached that point."""
        with open(path, "rb") as file:
            plain = not suffixes(path)[1] and _decoder(file.read(4), encoding) is None
        self.size = os.path.getsize(path) if plain else None
        """Length in bytes; None for a stream."""
        self._parts: Iterator[bytes | str] | None = None
        self._start, self._buffer = 0, bytearray()

    def read(self, offset: int, size: int) -> bytes:
        """Return ``size`` bytes from ``offset`` on, or fewer at the end."""
        if self.size is not None:
            with open(self._path, "rb") as file:
                file.seek(offset)
                return file.read(size)
        if self._parts is None or offset < self._start:
            self._parts, self._start, self._buffer = _stream(self._path, self._encoding), 0, bytearray()
        while True:
            passed = min(offset - self._start, len(self._buffer))
            del self._buffer[:passed]
            self._start += passed
            if len(self._buffer) >= size or (part := next(self._parts, None)) is None:
                return bytes(self._buffer[:size])
            if isinstance(part, str):
                self.damage = part
            else:
                self._buffer += part


def _decoder(start: bytes, encoding: str) -> codecs.IncrementalDecoder | None:
    codec = codecs.lookup(bom_encoding(start) or encoding)
    return None if codec.name in (UTF_8, "utf-8-sig") else codec.incrementaldecoder()


def _stream(path: str, encoding: str) -> Iterator[bytes | str]:
    """Yield the text of a file in parts. If the file is damaged, the last item is a string with the reason."""
    decompress = COMPRESSIONS.get(suffixes(path)[1])
    with open(path, "rb") as file:
        try:
            stream = decompress(file) if decompress else file
            part = stream.read(PART)
            decoder, encoding = _decoder(part, encoding), bom_encoding(part) or encoding
            while part:
                yield decoder.decode(part).encode() if decoder else part
                part = stream.read(PART)
            if decoder:
                yield decoder.decode(b"", final=True).encode()
        except UnicodeError:
            yield f"is not {encoding}: name its encoding in dataloader.encoding"
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            if getattr(error, "errno", None) is not None:
                raise
            yield f"cannot be decompressed to its end: {str(error).rstrip('.')}"
