"""Refuse a file that is ignored as a copy of its namesake although it has more data, which would never be trained."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from monarch_titan.data.decompression import TextContent
from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import ROW_FORMATS, FileRange, format_of
from monarch_titan.data.formats.json_array import is_json_array
from monarch_titan.data.formats.rows import begin_alike, has_more_rows
from monarch_titan.data.selection.listing import FileListing, IgnoreReason, without_compression, without_format

STREAMED_BYTES = 2**27
"""Bytes of the originals that are compared with a copy by reading both to their ends, which delays each start."""


def require_no_longer_copy(listing: FileListing, options: ReadOptions, known: Collection[FileRange] = ()) -> None:
    """Raise ConfigError if an ignored copy is sure to be longer than the file with its name that is read.

    Args:
        known: the files of earlier starts, which the listing lacks.
    """
    known_paths = {file.path for file in known}
    pairs = _namesakes(listing, [*known, *listing.files])
    left = STREAMED_BYTES
    # A longer copy is likely to be large for its original, so it comes before the bytes are used up.
    for copy, original in sorted(pairs, key=lambda pair: pair[1].size / pair[0].size):
        is_known = original.path in known_paths
        if is_known and os.path.getmtime(copy.path) < os.path.getmtime(original.path):
            continue  # such as the download from which the run's file was filtered
        streamed = original.size if _is_stream(copy) or _is_stream(original) else 0
        if streamed > left:
            continue
        left -= streamed
        if _is_longer(copy, original, options):
            name, other = (listing.found.name(each.path) for each in (copy, original))
            remedy = "put only its further data into a file with another name" if is_known else "move one of them away"
            raise options.error("hold each document once", f"{name}, which is a longer form of {other}: {remedy}")


def _namesakes(listing: FileListing, read: Iterable[FileRange]) -> Iterator[tuple[FileRange, FileRange]]:
    """Yield each ignored copy with each file that is read and has its name, in any format and compression."""
    copies: defaultdict[str, list[FileRange]] = defaultdict(list)
    for path, (reason, size) in listing.ignored.items():
        if reason is IgnoreReason.COPY and (kind := format_of(path)):
            copies[without_format(path)].append(FileRange(path, size, kind))
    for original in read if copies else ():
        yield from ((copy, original) for copy in copies.get(without_format(original.path), ()))


def _is_stream(file: FileRange) -> bool:
    return file.compressed or is_json_array(file)


def _is_longer(copy: FileRange, original: FileRange, options: ReadOptions) -> bool:
    is_same_format = without_compression(copy.path) == without_compression(original.path)
    if copy.format in ROW_FORMATS and original.format in ROW_FORMATS:
        return (is_same_format or begin_alike(copy, original, options)) and has_more_rows(copy, original, options)
    return is_same_format and bool(TextContent(copy, options.encoding).read(_text_bytes(original, options), 1))


def _text_bytes(file: FileRange, options: ReadOptions) -> int:
    beyond = 2**62  # a stream keeps nothing before this offset
    return TextContent(file, options.encoding).length(beyond, beyond + 1)
