"""Refuse a path whose files may not be the data that its user means, and name a path that is clear.

That is the case with several splits, with rows that have a card or splits beside ``.txt`` files, with several revisions
in a cache of the Hub, with the same rows in two formats, with a part of the data that cannot be read, with one kind of
ignored file that has more bytes than all that is read, and with token files too large to be made from the text beside
them.
"""

from __future__ import annotations

import glob
import os
import re
import shlex
from collections.abc import Iterator
from typing import TypeAlias

from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import COMPRESSIONS, FORMATS, FileRange, first_bytes, suffixes
from monarch_titan.data.selection.listing import (
    FileListing,
    IgnoreReason,
    converted_files,
    list_files,
    without_compression,
)
from monarch_titan.data.selection.search import absolute, is_run_folder
from monarch_titan.data.selection.splits import SPLITS
from monarch_titan.errors import ConfigError

MAY_BE_DATA = IgnoreReason.UNKNOWN, IgnoreReason.NOT_LINES, IgnoreReason.LFS
"""Files that are ignored for these reasons may be the intended data, so they must not outweigh the files read."""

REMEDIES = {IgnoreReason.LFS: ", run git lfs pull"}

OTHER_COMPRESSIONS = (".7z", ".br", ".lz4", ".lzma", ".rar", ".snappy", ".zip")

TOKEN_BYTES = 12
"""If token files have more than this many bytes per byte of the text beside them, they were not made from it."""

REVISION = re.compile(r"(?:^|/)snapshots/[0-9a-f]{40}/")
"""A revision in a cache of the Hugging Face Hub."""

FEW_SCRIPTS = 2
"""Up to this many scripts and notes are never taken for the data, whatever their size."""

Ambiguity: TypeAlias = tuple[str, str, list[str] | None]
"""A broken rule, what breaks it, and the files that are probably meant. They are None if no other path helps."""


def refusal(path: str | None, listing: FileListing, options: ReadOptions) -> ConfigError | None:
    """Return the error for a path that has no data or is ambiguous, or None."""
    if not listing.files:
        return _without_data(path, listing, options)
    if (ambiguity := _ambiguity(listing, options)) is None:
        return None
    rule, problem, wanted = ambiguity
    assert path is not None
    if wanted is None:
        return options.error(rule, f"{path!r} with {problem}")
    return options.error(rule, f"{path!r} with {problem}: {_remedy(path, listing, wanted, options)}")


def _largest(listing: FileListing, reasons: tuple[IgnoreReason, ...]) -> tuple[str, int]:
    """Describe the largest file that is ignored for one of the reasons, and return the bytes of all of them."""
    sizes = {path: size for path, (reason, size) in listing.ignored.items() if reason in reasons}
    if (path := max(sizes, key=sizes.__getitem__, default=None)) is None:
        return "", 0
    reason = listing.ignored[path][0]
    remedy = REMEDIES.get(reason, "")
    return f"{listing.found.name(path)} ({reason}{remedy})", sum(sizes.values())


def _without_data(path: str | None, listing: FileListing, options: ReadOptions) -> ConfigError:
    endings = f"{', '.join(FORMATS)} (text and JSON also with {', '.join(COMPRESSIONS)})"
    value = "None, and the standard library has no sources" if path is None else repr(path)
    if example := _largest(listing, MAY_BE_DATA)[0] or _largest(listing, tuple(IgnoreReason))[0]:
        value += f" with only files such as {example}"
    return options.error(f"hold a file that is not empty and ends in one of {endings}", value)


def _ambiguity(listing: FileListing, options: ReadOptions) -> Ambiguity | None:
    found = listing.found
    files = listing.files
    if found.kind == "folder" and is_run_folder(found.root, options.run_folder):
        return "be a folder that no run writes to", "the files of dump_folder", []
    revisions = {match[0] for path in found.paths if (match := REVISION.search(found.name(path)))}
    if len(revisions) > 1:
        newest = max(revisions, key=lambda revision: os.path.getmtime(f"{found.root}/{revision}"))
        wanted = _meant(listing, options, within=newest.strip("/"))
        return "hold one revision of a dataset", f"{len(revisions)} revisions", wanted
    splits = {listing.splits.get(path, "train"): path for path in [*listing.splits, *(file.path for file in files)]}
    if len(splits) > 1:
        first, second, *_ = (
            found.name(path) for _, path in sorted(splits.items(), key=lambda item: item[0] != "train")
        )
        return "hold one split", f"both {first} and {second}", _meant(listing, options)
    if listing.is_dataset and len({file.format == "text" for file in files}) == 2:
        text = next(found.name(file.path) for file in files if file.format == "text")
        return "hold only the files of one dataset", f"the plain text {text} beside them", _meant(listing, options)
    if options.held_out:  # it is listed anew at each start, and is not trained
        return _mostly_ignored(listing)
    return _in_two_formats(listing, options) or _mostly_ignored(listing) or _unreadable_part(listing)


def _in_two_formats(listing: FileListing, options: ReadOptions) -> Ambiguity | None:
    for first, second in converted_files(listing.files, options):
        problem = f"the same rows in {listing.found.name(first.path)} and {listing.found.name(second.path)}"
        return "hold each document once", f"{problem}: move one of them away", None
    return None


def _unreadable_part(listing: FileListing) -> Ambiguity | None:
    """Return the ambiguity of a file in its neighbors' format that is not fetched, or has another compression."""
    files = [file for file in listing.files if file.format != "text"]
    kinds = {(os.path.dirname(file.path), suffixes(file.path)[0]) for file in files}
    read = {without_compression(file.path) for file in files}
    words = {word for file in files for word in _words(file.path)}
    for path, (reason, _) in listing.ignored.items():
        stem, ending = os.path.splitext(path)
        if reason is IgnoreReason.LFS:
            plain = without_compression(path)
            remedy = "run git lfs pull, or move it away"
        elif reason is IgnoreReason.UNKNOWN and ending in OTHER_COMPRESSIONS:
            plain = stem
            remedy = "decompress it, or move it away"
        else:
            continue
        is_held_out = any(SPLITS.get(word, "train") != "train" for word in _words(path) - words)
        if (os.path.dirname(path), suffixes(plain)[0]) in kinds and plain not in read and not is_held_out:
            return "hold only data that can be read", f"{listing.found.name(path)} ({reason}): {remedy}", None
    return None


def _words(path: str) -> set[str]:
    return set(re.findall("[a-z]+", os.path.basename(path).lower()))


def _mostly_ignored(listing: FileListing) -> Ambiguity | None:
    """Return the ambiguity of a path whose data is probably among what is left out."""
    rule = "hold mostly files that are read"
    read = sum(file.size for file in listing.files)
    for reason, limit in (
        (IgnoreReason.LFS, read),
        (IgnoreReason.SCRIPT, read),
        (IgnoreReason.TOKENS, TOKEN_BYTES * read),
    ):
        example, size = _largest(listing, (reason,))
        larger = [path for path, (why, _) in listing.ignored.items() if why is reason]
        if size > limit and (reason is not IgnoreReason.SCRIPT or len(larger) > FEW_SCRIPTS):
            return rule, f"more bytes in files such as {example}", None if reason is IgnoreReason.LFS else larger
    example, size = _largest(listing, MAY_BE_DATA)
    if listing.found.kind == "folder" and size > read:
        return rule, f"more bytes in files such as {example}", [file.path for file in listing.files]
    for folder in listing.found.guessed:
        if sum(map(os.path.getsize, paths := list(_documents_below(folder)))) > read:
            problem = f"more bytes in the folder {listing.found.name(folder)} ({listing.found.skipped[folder]})"
            return rule, problem, paths
    return None


def _documents_below(folder: str) -> Iterator[str]:
    """Yield the files of text or rows in a skipped folder. Caches hold arrays, Arrow tables and descriptions."""
    for parent, _, names in os.walk(folder):
        for name in names:
            kind = FORMATS.get(suffixes(name)[0])
            path = os.path.join(parent, name)
            if kind in ("text", "jsonl", "parquet") and not name.endswith("-description.txt") and os.path.isfile(path):
                yield path


def _meant(listing: FileListing, options: ReadOptions, within: str = "") -> list[str]:
    """Return the files of the split that the option is for. Beside other formats, plain text is left out."""
    beside = [path for path, (reason, _) in listing.ignored.items() if reason is IgnoreReason.TOKENS]
    duplicates = [path for path, (reason, _) in listing.ignored.items() if reason is IgnoreReason.COPY and within]
    paths = [path for path in (*(file.path for file in listing.files), *beside, *duplicates) if within in path]
    splits = {path: listing.splits.get(path, "") for path in paths}
    for split in ("validation", "test") if options.held_out else ("train", "", "validation"):
        if wanted := [path for path in paths if splits[path] == split]:
            return [path for path in wanted if FORMATS.get(suffixes(path)[0]) != "text"] or wanted
    return []


def _remedy(path: str, listing: FileListing, wanted: list[str], options: ReadOptions) -> str:
    """Name a path that selects exactly the wanted files, in the form in which the user wrote ``path``."""
    for candidate in _patterns(listing, wanted) if wanted else ():
        try:
            tried = list_files(candidate, options)
        except ConfigError:
            continue
        if {file.path for file in tried.files} == set(wanted) and _ambiguity(tried, options) is None:
            relative = not os.path.isabs(os.path.expanduser(path))
            shown = candidate.removeprefix(os.path.join(absolute("."), "")) if relative else candidate
            return f"set it to {shlex.quote(shown)}{_dtype_hint(tried.files[0], options)}"
    return "move the files to read into a folder of their own, or name them in [[data.sources]]"


def _patterns(listing: FileListing, wanted: list[str]) -> Iterator[str]:
    """Yield paths that may select the files, the simplest first. Patterns come early, because they let data grow."""
    folder = os.path.commonpath([os.path.dirname(path) for path in wanted])
    names = [os.path.basename(path) for path in wanted]
    if folder != listing.found.root:
        yield folder
    if len(wanted) == 1 and not re.search(r"\d", names[0]):
        yield wanted[0]
    start = re.split(r"\d", min(names))[0]
    end = "".join(suffixes(names[0])) if len({suffixes(name) for name in names}) == 1 else ""
    words = [word for word in re.findall("[A-Za-z]+", listing.found.name(wanted[0])) if word.lower() in SPLITS]
    for depth in ("", "**/"):
        for word in words[-1:]:
            yield from (f"{folder}/{depth}{word}*{end}", f"{folder}/{depth}*{word}*{end}", f"{folder}/{depth}{word}")
        yield from (f"{folder}/{depth}*{end}", f"{folder}/{depth}{glob.escape(start)}*{end}")
        yield f"{folder}/{depth}[0-9]*{end}"
    yield wanted[0]


def _dtype_hint(file: FileRange, options: ReadOptions) -> str:
    """Return the option that bare ids need. They are uint32 if every second 16 bits are small."""
    indexed = os.path.exists(f"{os.path.splitext(file.path)[0]}.idx")
    start = first_bytes(file.path, 4096)
    if file.format != "tokens" or options.dtype or indexed or start.startswith(b"\x93NUMPY"):
        return ""
    wide = not any(start[3::4]) and max(start[2::4], default=0) < 4
    return f" and add {options.beside('dtype')}={'uint32' if wide else 'uint16'}"
