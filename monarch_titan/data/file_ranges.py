"""A file of data: its format, and the bytes of it that a run reads."""

from __future__ import annotations

import hashlib
import json
import os
import struct
import sysconfig
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple, TypeAlias

from monarch_titan.data.chat_rows import is_chat

Format: TypeAlias = Literal["text", "jsonl", "parquet", "arrow", "tokens", "llm.c"]

FORMATS: dict[str, Format] = {
    ".arrow": "arrow",
    ".bin": "tokens",
    ".ds": "tokens",
    ".json": "jsonl",
    ".jsonl": "jsonl",
    ".md": "text",
    ".ndjson": "jsonl",
    ".npy": "tokens",
    ".parquet": "parquet",
    ".py": "text",
    ".txt": "text",
}

ROW_FORMATS = ("jsonl", "parquet", "arrow")

COMPRESSIONS = (".bz2", ".gz", ".xz", ".zst", ".zstd")

WHOLE_TEXT = 2**22
"""Bytes up to which a plain text is one document."""

LLM_C_HEADER = struct.Struct("<3i1012x")
"""Magic number, version and number of tokens, in the 256 integers that begin a token file of llm.c."""

LLM_C_TYPES = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""Magic number and version -> type of the ids."""

NOT_STANDARD_LIBRARY = frozenset(
    {"site-packages", "dist-packages", "test", "tests", "idlelib", "lib2to3", "__pycache__"}
)


class FileRange(NamedTuple):
    """``size`` bytes of a file from byte ``start`` on. Bytes that are appended to it later are another range."""

    path: str
    size: int
    format: Format
    start: int = 0

    @property
    def compressed(self) -> bool:
        return bool(suffixes(self.path)[1])

    @property
    def has_tokens(self) -> bool:
        return self.format in ("tokens", "llm.c")

    @property
    def is_whole_text(self) -> bool:
        """Whether it is one document."""
        return self.format == "text" and self.size <= WHOLE_TEXT and not self.compressed


def is_stream(file: FileRange) -> bool:
    """Return whether a file's name tells that it must be read from its start."""
    return file.compressed or file.format == "arrow"


def weight_of(file: FileRange, size: int) -> int:
    """Return about the bytes of text in a file, so that the formats of one source get fair shares."""
    return size * (3 if file.compressed else 2 if file.format == "parquet" else 1)


def suffixes(name: str) -> tuple[str, str]:
    """Return the lower-case suffixes of a file's format and of its compression, which may be empty."""
    stem, last = os.path.splitext(name.lower())
    return (os.path.splitext(stem)[1], last) if last in COMPRESSIONS else (last, "")


def format_of(path: str) -> Format | None:
    """Return the format that a file's name indicates, or None. The header of a ``.bin`` file is read."""
    suffix, compression = suffixes(path)
    kind = FORMATS.get(suffix)
    if compression:
        return kind if kind in ("text", "jsonl") else None
    if suffix == ".bin" and not os.path.exists(f"{path[:-4]}.idx"):
        header = first_bytes(path, LLM_C_HEADER.size)
        if len(header) == LLM_C_HEADER.size and LLM_C_HEADER.unpack(header)[:2] in LLM_C_TYPES:
            return "llm.c"
    return kind


def first_bytes(path: str, count: int) -> bytes:
    with open(path, "rb") as file:
        return file.read(count)


def is_json_lines(path: str, field: str) -> bool:
    """Return whether an uncompressed ``.json`` file has one document per line, and not an array or settings."""
    start = first_bytes(path, 2**20)
    first, *others = [line for line in start.splitlines() if line.strip(b"\xef\xbb\xbf \t\0")] or [b""]
    try:
        row = json.loads(first)
    except (ValueError, RecursionError):  # the first document may be longer than what was read
        return not others and first.startswith(b"{") and f'"{field}"'.encode() in first
    return isinstance(row, dict) and (field in row or is_chat(row) or bool(others))


def fingerprint(files: Sequence[FileRange]) -> str:
    """Return a text that identifies files by what data positions depend on: their number and sizes.

    The size of a file that is a single document does not count. Checkpoints hold this text.
    """
    sizes = hashlib.sha256(str([0 if file.is_whole_text else file.size for file in files]).encode())
    return f"{len(files)} files, checksum of sizes {sizes.hexdigest()[:8]}"


def standard_library(folder: str = "") -> Iterator[str]:
    """Yield the sources of the running interpreter's standard library by name, without its tests."""
    with os.scandir(folder or sysconfig.get_path("stdlib")) as found:
        entries = sorted((entry for entry in found if not entry.name.startswith(".")), key=lambda entry: entry.name)
    for entry in entries:
        if not entry.is_dir():
            if entry.name.endswith(".py"):
                yield entry.path
        elif entry.name not in NOT_STANDARD_LIBRARY and not entry.is_symlink():
            yield from standard_library(entry.path)
