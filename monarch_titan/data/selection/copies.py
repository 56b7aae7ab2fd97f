"""Compare each file that is ignored as a copy with its original, so that no data is left out for its name alone.

That takes a pass over both files. So a run does it once, and its manifest records the copies that have passed.
Namesakes that are both read are compared too, so that no rows are trained twice because of their format.
"""

from __future__ import annotations

import codecs
import contextlib
import itertools
import os
import sys
import threading
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from rich.filesize import decimal

from monarch_titan.data.decompression import TextContent
from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import ROW_FORMATS, FileRange
from monarch_titan.data.formats.rows import further_row, repeats, row_hashes
from monarch_titan.data.selection.listing import FileListing, IgnoreReason, without_compression, without_format
from monarch_titan.data.selection.manifest import probe
from monarch_titan.data.sources import readable
from monarch_titan.runtime.plurals import plural

CHUNK = 2**20

SILENT_SECONDS = 3.0

TELLING_LINE = 40
"""Bytes from which a line of plain text is compared. Shorter ones recur by chance."""

ONLY_ADDITIONS = "put only what it adds into another file"

UNREADABLE = "bytes cannot be decompressed"


class _Pair(NamedTuple):
    copy: FileRange
    original: FileRange


class ReadFile(NamedTuple):
    """A file that a source reads."""

    file: FileRange
    options: ReadOptions
    is_new: bool = True
    """Whether no earlier start of the run has listed it."""


def compare_copies(
    listing: FileListing,
    files: Iterable[FileRange],
    options: ReadOptions,
    *,
    compared: Iterable[tuple[int, int]] = (),
    resumes: bool = False,
) -> list[tuple[int, int]]:
    """Return ``ListedSource.copies`` for a source. Raises ConfigError if a copy has data of its own.

    Args:
        files: those that the source reads.
        compared: the result of an earlier start.
    """
    if not listing.originals:
        return [*compared]
    known = set(compared)
    marks = {pair: (pair.copy.size, probe(pair.copy.path, pair.copy.size)) for pair in _pairs(listing, files)}
    pairs = [pair for pair, mark in marks.items() if mark not in known]
    if pairs and (found := _first_difference(pairs, options)):
        pair, difference = found
        name, other = (listing.found.name(file.path) for file in pair)
        remedy = f"move it away, and {ONLY_ADDITIONS}" if resumes else "keep only one of the two"
        if difference.startswith(UNREADABLE):
            remedy = "decompress it to its end with the tool that made it, and then move it away"
        raise options.error("hold no copy with data of its own", f"{name}, whose {difference} {other}: {remedy}")
    return sorted(known.union(marks.values()))


def refuse_twins(files: Iterable[ReadFile]) -> None:
    """Raise ConfigError if a new file and its namesake are both read, and one has only rows of the other.

    The listing tells such a copy by its first row, so it misses a shuffled one, and one in another source.
    """
    by_name: defaultdict[tuple[str, str, str], list[ReadFile]] = defaultdict(list)
    with_rows = [each for each in files if each.file.format in ROW_FORMATS]
    for each in (each for each in with_rows if not each.file.start):
        name = without_format(os.path.abspath(each.file.path))
        by_name[name, each.options.text_field, each.options.encoding].append(each)
    whole = _whole(each.file for each in with_rows)
    in_order = (sorted(namesakes, key=lambda each: each.is_new) for namesakes in by_name.values())
    twins = [(first, new) for each in in_order for first, new in itertools.combinations(each, 2) if new.is_new]
    with _announced([each.file for pair in twins for each in pair]) if twins else contextlib.nullcontext():
        for first, new in twins:
            _refuse_twin(first, new, whole)


def _refuse_twin(first: ReadFile, new: ReadFile, whole: Mapping[str, FileRange]) -> None:
    """Look for each file's first range in the whole of the other."""
    options = new.options
    with readable(options.option):
        for copy, original in itertools.permutations((new.file, first.file)):
            if repeats(copy, whole[os.path.normpath(original.path)], options):
                remedy = "select only one of the two"
                if not first.is_new:
                    remedy = f"move {new.file.path!r} out of the source, and {ONLY_ADDITIONS}"
                value = f"{copy.path!r}, whose rows are also in {original.path!r}: {remedy}"
                raise options.error("hold no rows that are also read in another format", value)


def repeated_text(
    files: Sequence[FileRange], others: Sequence[FileRange], options: ReadOptions
) -> tuple[FileRange, FileRange] | None:
    """Return one of ``files`` and one of ``others``, if all rows or lines of one of the two are in the other."""
    with _announced([*files, *others], "to find rows that would be trained twice"):
        known = {file: _hashes(file, options) for file in files}
        for other in others:
            hashes = _hashes(other, options)
            for file, own in known.items():
                if own and hashes and (own <= hashes or hashes <= own):
                    return file, other
    return None


def _hashes(file: FileRange, options: ReadOptions) -> set[int]:
    if file.format in ROW_FORMATS:
        return set(row_hashes(file, options))
    hashes = set()
    rest = b""
    for chunk in itertools.chain(_chunks(file, options), [b"\n"]):
        *lines, rest = (rest + chunk).split(b"\n")
        hashes.update(hash(line) for line in map(bytes.strip, lines) if len(line) >= TELLING_LINE)
    return hashes


def _whole(files: Iterable[FileRange]) -> dict[str, FileRange]:
    """Return path -> a file together with what was appended to it."""
    return {os.path.normpath(path): FileRange(path, start + size, kind) for path, size, kind, start in files}


def _pairs(listing: FileListing, files: Iterable[FileRange]) -> Iterator[_Pair]:
    """Yield each copy with the part of a file that is trained in its place."""
    read = _whole(files)
    copies = {path for path, (reason, _) in listing.ignored.items() if reason is IgnoreReason.COPY}
    for copy in (each for each in listing.originals if each.path in copies):
        original = listing.originals[copy]
        while original.path in copies and original in listing.originals:
            original = listing.originals[original]
        # A link or a duplicate stands for the file that is read. The copies of other ignored files do not matter.
        if trained := original if original.path in copies else read.get(os.path.normpath(original.path)):
            yield _Pair(copy, trained)


def _first_difference(pairs: list[_Pair], options: ReadOptions) -> tuple[_Pair, str] | None:
    """Return a pair whose copy has data of its own, and words for that data."""
    ended = threading.Event()
    files = [file for pair in pairs for file in pair]
    with _announced(files), ThreadPoolExecutor() as pool:  # reading and decompressing release the GIL
        try:
            are_prefixes = pool.map(lambda pair: _is_prefix(pair, options, ended), pairs)
            for pair, is_prefix in zip(pairs, are_prefixes, strict=True):
                if difference := _difference(pair, options, is_prefix=is_prefix):
                    return pair, difference
        finally:
            ended.set()
            pool.shutdown(cancel_futures=True)
    return None


def _difference(pair: _Pair, options: ReadOptions, *, is_prefix: bool) -> str | None:
    copy, original = pair
    if is_prefix:
        # It may have no readable text, as with zstd --long=31. Then two things still show that it is no mere copy: its
        # size, and a plain file that ends within a line, as after an interrupted decompression.
        is_larger = copy.size > original.size
        is_suspect = not original.compressed and (is_larger or os.path.getsize(original.path) > original.size)
        if is_suspect and TextContent(copy, options.encoding).is_unreadable():
            return (
                f"{UNREADABLE}, and {'are more than those of' if is_larger else 'may have the rest of the unfinished'}"
            )
        return None
    if copy.format not in ROW_FORMATS or original.format not in ROW_FORMATS:
        return "text differs from"
    return (place := further_row(copy, original, options)) and f"{place} is not in"


@contextlib.contextmanager
def _announced(
    files: Sequence[FileRange], why: str = "because they are namesakes; a path without such pairs starts sooner"
) -> Generator[None]:
    """Enclose a comparison, and say what the start waits for if it takes long."""
    size = decimal(sum(file.size for file in files))
    line = f"data: comparing {plural(len(files), 'file')} ({size}) such as {files[0].path}, {why}"
    timer = threading.Timer(SILENT_SECONDS, print, [line], {"file": sys.stderr})
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _is_prefix(pair: _Pair, options: ReadOptions, ended: threading.Event) -> bool:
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
    """Yield a file's text without the white space in which editors differ."""
    for chunk in _chunks(file, options):
        # Rows that differ are parsed, so they only need what is fast.
        yield chunk.translate(None, b" \t\r\n") if file.format == "text" else chunk.replace(b"\r", b"")


def _chunks(file: FileRange, options: ReadOptions) -> Iterator[bytes]:
    """Yield a file's text without its byte order mark."""
    content = TextContent(file, options.encoding)
    start = len(codecs.BOM_UTF8) if content.read(0, CHUNK).startswith(codecs.BOM_UTF8) else 0
    return itertools.takewhile(bool, (content.read(each, CHUNK) for each in itertools.count(start, CHUNK)))
