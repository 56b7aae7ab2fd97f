"""The CPU time in which a process reads and tokenizes local files. Waits for the file system are not counted."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from monarch_titan.data.decompression import UTF_8, TextContent
from monarch_titan.data.file_ranges import FileRange, suffixes, weight_of
from monarch_titan.data.formats.json_array import is_json_array

TOKENIZED_PER_SECOND = 1e6
IDS_PER_SECOND = 2e7
"""Tokens from text, and from token files."""

BYTES_PER_TOKEN = 4

SCANNED_PER_SECOND = {
    ".gz": 3e8,
    ".zst": 7e8,
    ".zstd": 7e8,
    ".xz": 8e7,
    ".bz2": 3e7,
    ".arrow": 1e9,
    ".json": 1e8,
    "utf-16": 3e8,
}
"""Bytes of text in a file in which one cannot seek, so that each of its readers passes all of it."""


class SampledSource(NamedTuple):
    weight: float
    files: list[FileRange]


class ReadingTime(NamedTuple):
    """The time of one reader."""

    tokenizing: float = 0.0
    scanning: float = 0.0


def seconds_for(tokens: float, sources: Sequence[SampledSource], readers: int) -> ReadingTime:
    """Return the time for some tokens of a mixture."""
    total = sum(source.weight for source in sources)
    shares = [(tokens * source.weight / total, source.files) for source in sources]
    return ReadingTime(
        sum(share / (IDS_PER_SECOND if files[0].has_tokens else TOKENIZED_PER_SECOND) for share, files in shares),
        sum(share * _scanning(files, readers) for share, files in shares),
    )


def _scanning(files: list[FileRange], readers: int) -> float:
    """Return the seconds for a token."""
    weights = [weight_of(file, file.size) for file in files]
    total = sum(weights)
    is_text = files[0].format in ("text", "jsonl")
    is_decoded = is_text and not files[0].compressed and TextContent(files[0], UTF_8).size is None
    has_arrays = is_json_array(files[0])
    seconds = 0.0
    for file, weight in zip(files, weights, strict=True):
        ending, compression = suffixes(file.path)
        scanned = [compression, ending if has_arrays or ending == ".arrow" else "", "utf-16" if is_decoded else ""]
        per_byte = sum(1 / SCANNED_PER_SECOND[each] for each in scanned if each in SCANNED_PER_SECOND)
        seconds += weight / total * max(1, readers * weight / total) * BYTES_PER_TOKEN * per_byte
    return seconds
