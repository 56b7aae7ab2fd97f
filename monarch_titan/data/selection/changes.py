"""List a source for a manifest: for the first time, or again, keeping the order of the files that it had before."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace

from monarch_titan.data.decompression import bom_encoding
from monarch_titan.data.documents import TO_CHANGE_DATA, ReadOptions
from monarch_titan.data.file_ranges import FileRange, first_bytes
from monarch_titan.data.formats.json_array import is_json_array
from monarch_titan.data.formats.rows import first_row, is_chat
from monarch_titan.data.positions import SourceDivision
from monarch_titan.data.selection.ambiguity import SHARD
from monarch_titan.data.selection.listing import (
    FileListing,
    IgnoreReason,
    list_files,
    without_format,
)
from monarch_titan.data.selection.manifest import ListedSource, ManifestEntry, probe
from monarch_titan.data.selection.search import absolute

LAST_LINE = 2**20
"""Bytes up to which the last line of JSON Lines is tested for being unfinished."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SourceAtStart:
    """A source at one start of a run."""

    source: ListedSource
    listing: FileListing
    """Its ``ignored`` are all files that ``source`` lacks."""
    added: int = 0
    """Entries that an earlier start did not have."""
    edited: int = 0
    """Files of one document whose text has changed."""


def list_new(path: str | None, listing: FileListing, options: ReadOptions) -> SourceAtStart:
    """List a source that the run has not read yet."""
    source = listed_source(path, listing, _finished(listing.files, listing), options)
    source = replace(
        source,
        chats=True,
        skips_incomplete=options.skips_incomplete,
        reads_separator=options.reads_separator,
        division=SourceDivision(),
        rules=options.rules,
    )
    return SourceAtStart(source=source, listing=listing)


def _finished(files: list[FileRange], listing: FileListing) -> list[FileRange]:
    """Return the files without last lines that are still being written. A later start reads those whole."""
    for file in files:
        if rest := _unfinished_bytes(file):
            listing.ignored[file.path] = IgnoreReason.UNFINISHED, rest
    rests = {path: size for path, (reason, size) in listing.ignored.items() if reason is IgnoreReason.UNFINISHED}
    shortened = (FileRange(path, size - rests.get(path, 0), kind, start) for path, size, kind, start in files)
    return [file for file in shortened if file.size]


def _unfinished_bytes(file: FileRange) -> int:
    if file.format != "jsonl" or file.compressed or is_json_array(file):
        return 0
    with open(file.path, "rb", buffering=0) as opened:
        end = file.start + file.size
        size = min(file.size, LAST_LINE)
        if os.pread(opened.fileno(), 1, end - 1) == b"\n":
            return 0
        _, newline, line = os.pread(opened.fileno(), size, end - size).rpartition(b"\n")
    if b"\0" in line or not line.strip() or not (newline or (file.start and size == file.size)):
        return 0  # UTF-16, or the only line
    try:
        json.loads(line.decode("latin-1"))
    except (ValueError, RecursionError):
        return len(line)
    return 0


def listed_source(path: str | None, listing: FileListing, files: list[FileRange], options: ReadOptions) -> ListedSource:
    """Return the manifest's entry for a source with these files."""
    root = listing.found.root
    entries = [ManifestEntry.of(file, os.path.relpath(file.path, root)) for file in files]
    named = path and absolute(path)
    return ListedSource(path=named, root=root, dtype=options.dtype, entries=entries, counts=[len(entries)])


def holds(listing: FileListing, source: ListedSource) -> bool:
    """Return whether the first file of a source is among some files, under any name."""
    return bool(source.entries) and any(
        _is_same(path, source.entries[0]) for path in _sized(listing, source.entries[0])
    )


def _sized(listing: FileListing, entry: ManifestEntry) -> list[str]:
    return [file.path for file in listing.files if file.size == entry.end or file.path.endswith(f"/{entry.name}")]


def _is_same(path: str, entry: ManifestEntry) -> bool:
    """Return whether a file begins with the bytes of an entry."""
    status = os.stat(path)
    untouched = (status.st_size, status.st_mtime_ns) == (entry.end, entry.modified)
    return untouched or (status.st_size >= entry.end and probe(path, entry.end) == entry.probe)


def list_again(before: ListedSource, path: str | None, options: ReadOptions) -> SourceAtStart:
    """List a source again, and append what is new. Raises ConfigError if a file of it is gone or has changed."""
    old_files = before.files()
    if old_files[0].format == "tokens" and before.dtype not in (None, options.dtype):
        raise replace(options, option=options.beside("dtype")).error(f"be {before.dtype} as before", options.dtype)
    options = replace(options, rules=before.rules)
    listing = list_files(path, options, tokens=old_files[0].has_tokens)
    paths, edited = _locate(before, path, listing, options)
    entries = [_as_found(entry, paths[entry.name], listing, edited=entry.name in edited) for entry in before.entries]
    known = {paths[entry.name]: FileRange(paths[entry.name], entry.end, entry.format) for entry in before.entries}
    # A JSON array was once ignored in a folder, so it may be new to a run whose tokenizer cannot render chats.
    arrays = [file for file in listing.files if file.path not in known and is_json_array(file)]
    first = FileRange(paths[before.entries[0].name], *old_files[0][1:])
    if arrays and not before.rules.order and not is_chat(first_row(first, options)):
        listing.ignore(IgnoreReason.CHATS, lambda file: file in arrays and is_chat(first_row(file, options)))
    appended = _appended(entries, listing, options)
    _keep_new_files(before, known, listing)
    new = _finished([*appended, *listing.files], listing)
    if before.indexed:
        listing.ignored |= {file.path: (IgnoreReason.EARLIER, file.size) for file in new}
        new = []
    entries += [ManifestEntry.of(file, listing.found.name(file.path)) for file in new]
    counts = [*before.counts, len(entries)] if new else before.counts
    named = path and absolute(path)
    sizes = {n: entry.size for n, entry in enumerate(before.entries) if entry.name in edited} | dict(before.first_sizes)
    source = replace(
        before, path=named, root=listing.found.root, entries=entries, counts=counts, first_sizes=sorted(sizes.items())
    )
    return SourceAtStart(source=source, listing=listing, added=len(new), edited=len(edited))


def _locate(
    before: ListedSource, path: str | None, listing: FileListing, options: ReadOptions
) -> tuple[dict[str, str], set[str]]:
    """Return name -> present path for the files of a source, and the names of the edited ones."""
    root = listing.found.root
    present = set(listing.found.paths)
    last = {entry.name: entry for entry in before.entries}
    paths = {name: os.path.normpath(os.path.join(root, name)) for name in last}
    if before.left_out is not None:  # it may read files that the search skips, such as those in __pycache__
        present |= set(filter(os.path.isfile, paths.values()))
    present = {os.path.normpath(each): each for each in present}
    paths = {name: present[each] for name, each in paths.items() if each in present and _is_same(each, last[name])}
    unclaimed: dict[tuple[int, int], list[str]] = defaultdict(list)
    lost_sizes = {entry.end for name, entry in last.items() if name not in paths}
    for each in sorted({*present.values()} - {*paths.values()}) if lost_sizes else ():
        if (size := os.path.getsize(each)) in lost_sizes:
            unclaimed[size, probe(each, size)].append(each)
    edited = set()
    moved = (path and absolute(path)) != before.path
    for name, entry in last.items():
        if name in paths:
            continue
        same_name = present.get(os.path.normpath(os.path.join(root, name)))
        if renamed := unclaimed[entry.mark]:
            paths[name] = renamed.pop(0)
        elif same_name and not moved and same_name not in paths.values() and _is_edited_text(entry, same_name):
            paths[name] = same_name
            edited.add(name)
        else:
            problem = f"{name} has changed" if same_name else f"{name} is missing"
            remedy = f"restore it, or give this source the weight 0 and add one with other files; {TO_CHANGE_DATA}"
            if moved and paths:
                remedy = f"restore it, or leave out {min(paths)} and the other files that {before.path!r} had"
                remedy += f" to make this a new source; {TO_CHANGE_DATA}"
            raise options.error("hold the data of the checkpoint", f"{path!r}, where {problem} ({remedy})")
    return paths, edited


def _is_edited_text(entry: ManifestEntry, path: str) -> bool:
    """Return whether a file was and is one document, so that no other position depends on its content."""
    sizes = entry.size, os.path.getsize(path)
    return not entry.start and all(FileRange(path, size, entry.format).is_whole_text for size in sizes)


def _as_found(entry: ManifestEntry, path: str, listing: FileListing, *, edited: bool) -> ManifestEntry:
    name = os.path.relpath(path, listing.found.root)
    listing.ignored.pop(path, None)
    return (
        ManifestEntry.of(FileRange(path, os.path.getsize(path), entry.format), name)
        if edited
        else ManifestEntry(name, *entry[1:])
    )


def _appended(entries: list[ManifestEntry], listing: FileListing, options: ReadOptions) -> list[FileRange]:
    """Return the bytes that were appended to files. Raises ConfigError if they cannot be read by themselves."""
    files = []
    for entry in {entry.name: entry for entry in entries}.values():
        path = os.path.join(listing.found.root, entry.name)
        if size := os.path.getsize(path) - entry.end:
            file = FileRange(path, size, entry.format, entry.end)
            encoding = (bom_encoding(first_bytes(path, 4)) or options.encoding).lower()
            if file.format not in ("text", "jsonl") or file.compressed or encoding.startswith(("utf-16", "utf-32")):
                problem = f"{entry.name} has grown, although only a plain file of lines may"
                remedy = f"move it out of the source, put a copy of its first {entry.end} bytes in its place"
                remedy += f", and the new rows into another file; {TO_CHANGE_DATA}"
                raise options.error("hold the data of the checkpoint", f"a source where {problem} ({remedy})")
            files.append(file)
    return files


def _keep_new_files(before: ListedSource, known: Mapping[str, FileRange], listing: FileListing) -> None:
    """Leave in a listing only the new files that are of the same kind as the known ones. Others are ignored."""
    identities = {entry.mark for entry in before.entries}
    ends = {entry.end for entry in before.entries}
    identities |= {(f.size, probe(f.path, f.size)) for f in listing.files if f.path in known and f.size not in ends}
    listing.files = [file for file in listing.files if file.path not in known]
    left_out = set(before.left_out or ())
    listing.ignore(IgnoreReason.EARLIER, lambda file: listing.found.name(file.path) in left_out)
    identities |= set(before.copies)  # their originals may have been renamed
    sizes = {size for size, _ in identities}
    listing.ignore(
        IgnoreReason.COPY, lambda file: file.size in sizes and (file.size, probe(file.path, file.size)) in identities
    )
    splits = {listing.splits.get(path, "train") for path in known}
    splits = {"train"} if "train" in splits else splits
    listing.ignore(IgnoreReason.SPLIT, lambda file: listing.splits.get(file.path, "train") not in splits)
    tokens = before.files()[0].has_tokens
    listing.ignore(IgnoreReason.TEXT if tokens else IgnoreReason.TOKENS, lambda file: file.has_tokens != tokens)
    if listing.is_dataset and all(entry.format != "text" for entry in before.entries):
        listing.ignore(IgnoreReason.BESIDE, lambda file: file.format == "text")
    shards = {match.groups() for path in known if (match := SHARD.fullmatch(path))}
    names = {name for name, _ in shards}
    matches = {file: match for file in listing.files if (match := SHARD.fullmatch(file.path)) and match[1] in names}
    listing.ignore(IgnoreReason.GENERATION, lambda file: file in matches and matches[file].groups() not in shards)
    stems = {without_format(path): path for path in known}
    listing.ignore(IgnoreReason.STEM, lambda file: stems.setdefault(without_format(file.path), file.path) != file.path)
