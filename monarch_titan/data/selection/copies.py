"""Compare each file that is ignored as a copy with its original, so that no data is left out for its name alone.

That takes a pass over both files. So a run does it once, and its manifest records the copies that have passed.
"""

from __future__ import annotations

import codecs
import itertools
import os
import sys
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from rich.filesize import decimal

from monarch_titan.data.decompression import TextContent
from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import ROW_FORMATS, FileRange, format_of
from monarch_titan.data.formats.rows import further_row
from monarch_titan.data.selection.listing import FileListing, IgnoreReason, without_compression
from monarch_titan.data.selection.manifest import probe
from monarch_titan.runtime.plurals import plural

CHUNK = 2**20

ANNOUNCED_BYTES = 2**30
"""The bytes from which a comparison takes long enough to need a line."""

TRAINED = None, IgnoreReason.COPY, IgnoreReason.APPENDED, IgnoreReason.UNFINISHED
"""The reasons in a listing for a file whose data is trained. The copies of other files do not matter."""


class _Pair(NamedTuple):
    copy: FileRange
    original: FileRange


def compare_copies(
    listing: FileListing, options: ReadOptions, compared: Iterable[tuple[int, int]] = ()
) -> list[tuple[int, int]]:
    """Return ``ListedSource.copies``, given the earlier ones. Raises ConfigError if a copy has data of its own."""
    if options.held_out:  # it is listed anew at each start, and is not trained
        return []
    known = set(compared)
    marks = {pair: (pair.copy.size, probe(pair.copy.path, pair.copy.size)) for pair in _pairs(listing)}
    pairs = [pair for pair, mark in marks.items() if mark not in known]
    if (size := sum(file.size for pair in pairs for file in pair)) >= ANNOUNCED_BYTES:
        files = f"{plural(len(pairs), 'file')} such as {pairs[0].copy.path}"
        skip = "a path without those copies starts sooner"
        print(f"data: comparing {files} with the originals ({decimal(size)}); {skip}", file=sys.stderr)
    ended = threading.Event()
    with ThreadPoolExecutor() as pool:  # reading and decompressing release the GIL
        try:
            for pair, is_part in zip(pairs, pool.map(lambda each: _is_start(each, options, ended), pairs), strict=True):
                if not is_part:
                    _require_known_rows(pair, listing, options)
        finally:
            ended.set()
            pool.shutdown(cancel_futures=True)
    return sorted(known.union(marks.values()))


def _pairs(listing: FileListing) -> Iterator[_Pair]:
    reasons = {path: reason for path, (reason, _) in listing.ignored.items()}
    for copy, original in listing.originals.items():
        if reasons.get(copy) is IgnoreReason.COPY and reasons.get(original) in TRAINED:
            yield _Pair(_whole(copy), _whole(original))


def _whole(path: str) -> FileRange:
    kind = format_of(path)
    assert kind is not None
    return FileRange(path, os.path.getsize(path), kind)


def _is_start(pair: _Pair, options: ReadOptions, ended: threading.Event) -> bool:
    """Return whether a copy's text is its original's, or the start of it, as in an archive that is being written."""
    if without_compression(pair.copy.path) != without_compression(pair.original.path):
        return False
    original = _text(pair.original, options)
    ahead = b""
    for chunk in _text(pair.copy, options):
        while len(ahead) < len(chunk) and (more := next(original, None)) is not None:
            ahead += more
        if ended.is_set() or not ahead.startswith(chunk):
            return False
        ahead = ahead[len(chunk) :]
    return True


def _text(file: FileRange, options: ReadOptions) -> Iterator[bytes]:
    """Yield a file's text without that in which editors differ: the byte order mark and the line ends."""
    content = TextContent(file, options.encoding)
    start = len(codecs.BOM_UTF8) if content.read(0, CHUNK).startswith(codecs.BOM_UTF8) else 0
    chunks = (content.read(offset, CHUNK) for offset in itertools.count(start, CHUNK))
    return (chunk.replace(b"\r", b"").replace(b"\n", b"") for chunk in itertools.takewhile(bool, chunks))


def _require_known_rows(pair: _Pair, listing: FileListing, options: ReadOptions) -> None:
    name, other = (listing.found.name(file.path) for file in pair)
    if pair.copy.format not in ROW_FORMATS:
        problem = f"whose text differs from {other}"
    elif place := further_row(*pair, options):
        problem = f"whose {place} is not in {other}"
    else:
        return
    remedy = "move it away, and put what else is to be trained into a file with another name"
    raise options.error("have no data in a file that is ignored as a copy", f"{name}, {problem}: {remedy}")
