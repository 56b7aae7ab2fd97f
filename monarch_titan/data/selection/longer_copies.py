"""Find a file that is ignored as a copy of its namesake although it has more data, which would never be trained."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator

from monarch_titan.data.decompression import TextContent
from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import ROW_FORMATS, FileRange, format_of
from monarch_titan.data.formats.json_array import is_json_array
from monarch_titan.data.formats.rows import begin_alike, exceeds, has_more_rows
from monarch_titan.data.selection.listing import FileListing, IgnoreReason, without_compression, without_format

STREAMED_BYTES = 2**27
"""The text in the originals that each start may read to their ends, to compare them with a copy."""

COMPRESSION_RATIO = 8
"""The bytes of text that a compressed byte counts as."""

SAMPLE_BYTES = 2**24
"""The text from which the length of a compressed file is estimated."""

LOOKS_LONGER = 1.25
"""The estimated length, relative to the original, from which a copy of any size is compared."""

NO_TEXT = b" \t\r\n\xef\xbb\xbf"
"""The bytes in which editors differ: white space, and those of a byte order mark."""


def ignored_copies(listing: FileListing) -> list[FileRange]:
    """Return the files that a listing takes for copies."""
    sizes = {path: size for path, (reason, size) in listing.ignored.items() if reason is IgnoreReason.COPY and size}
    return [FileRange(path, size, kind) for path, size in sizes.items() if (kind := format_of(path))]


def longer_copy(
    copies: Iterable[FileRange], originals: Iterable[FileRange], options: ReadOptions
) -> tuple[FileRange, FileRange] | None:
    """Return a copy that is sure to have more data than the original with its name, and that original."""
    # A longer copy is likely to be large for its original, so it comes before the bytes are used up.
    pairs = sorted(_namesakes(copies, originals), key=lambda pair: pair[1].size / pair[0].size)
    left = STREAMED_BYTES
    too_large = []
    for pair in pairs:
        if (streamed := _streamed_bytes(*pair)) > left:
            too_large.append(pair)
        elif _is_longer(*pair, options):
            return pair
        else:
            left -= streamed
    return next((pair for pair in too_large[:1] if _looks_longer(*pair, options) and _is_longer(*pair, options)), None)


def _namesakes(copies: Iterable[FileRange], originals: Iterable[FileRange]) -> Iterator[tuple[FileRange, FileRange]]:
    by_name: defaultdict[str, list[FileRange]] = defaultdict(list)
    for copy in copies:
        by_name[without_format(copy.path)].append(copy)
    for original in originals if by_name else ():
        yield from ((copy, original) for copy in by_name.get(without_format(original.path), ()))


def _streamed_bytes(copy: FileRange, original: FileRange) -> int:
    if original.compressed:
        return COMPRESSION_RATIO * original.size
    return original.size if copy.compressed or is_json_array(copy) or is_json_array(original) else 0


def _looks_longer(copy: FileRange, original: FileRange, options: ReadOptions) -> bool:
    """Return whether the beginning of a compressed file suggests more text than its plain form has."""
    if without_compression(copy.path) != original.path:
        return False
    content = TextContent(copy, options.encoding)
    if not content.read(SAMPLE_BYTES, 1):
        return False
    return SAMPLE_BYTES * copy.size > LOOKS_LONGER * original.size * content.used


def _is_longer(copy: FileRange, original: FileRange, options: ReadOptions) -> bool:
    is_same_format = without_compression(copy.path) == without_compression(original.path)
    if copy.format in ROW_FORMATS and original.format in ROW_FORMATS:
        return (is_same_format or begin_alike(copy, original, options)) and has_more_rows(copy, original, options)
    return is_same_format and exceeds(_text_sizes(copy, options), sum(_text_sizes(original, options)))


def _text_sizes(file: FileRange, options: ReadOptions) -> Iterator[int]:
    content = TextContent(file, options.encoding)
    chunks = (content.read(offset, SAMPLE_BYTES) for offset in itertools.count(0, SAMPLE_BYTES))
    return (len(chunk.translate(None, NO_TEXT)) for chunk in itertools.takewhile(bool, chunks))
