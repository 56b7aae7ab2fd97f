"""Refuse a path whose files may not be the data that its user means, and name a path that is clear.

That is the case if more than 1% of its bytes are ignored although they may be data, and with two files of one stem, two
generations of shards, several revisions in a cache of the Hub, or ``.txt`` files beside rows with a card or splits.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import TypeAlias

from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import COMPRESSIONS, FORMATS, first_bytes, format_of, suffixes
from monarch_titan.data.selection.listing import (
    FileListing,
    IgnoreReason,
    list_files,
    without_format,
)
from monarch_titan.data.selection.search import absolute, is_run_folder
from monarch_titan.data.selection.splits import SPLITS
from monarch_titan.errors import ConfigError

MOST_IGNORED = 0.01

MAY_BE_DATA = frozenset(
    IgnoreReason[name] for name in ("UNKNOWN", "NOT_LINES", "LFS", "SPLIT", "TOKENS", "STEM", "GENERATION", "BESIDE")
)

SHARD = re.compile(r"(.*?)\d+[-_]of[-_](\d+)[^/]*")
"""The path of a shard: all before its number, and the number of shards."""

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
    remedies = [_remedy(path, listing, wanted, options)]
    if problem.endswith(f"({IgnoreReason.UNKNOWN})"):
        is_loader = len(wanted) <= FEW_SCRIPTS and all(each.endswith(".py") for each in wanted)
        remedies = ["convert or unpack such files", *([] if is_loader else remedies)]
    return options.error(rule, f"{path!r} with {problem}: {', or '.join(remedies)}")


def _without_data(path: str | None, listing: FileListing, options: ReadOptions) -> ConfigError:
    endings = f"{', '.join(FORMATS)} (text and JSON also with {', '.join(COMPRESSIONS)})"
    value = "None, and the standard library has no sources" if path is None else repr(path)
    if ignored := _may_be_data(listing) or listing.ignored:
        value += f" with only files such as {_largest(listing, ignored)}"
    return options.error(f"hold a file that is not empty and ends in one of {endings}", value)


def _largest(listing: FileListing, ignored: Mapping[str, tuple[str, int]]) -> str:
    path = max(ignored, key=lambda each: ignored[each][1])
    reason = ignored[path][0]
    return f"{listing.found.name(path)} ({reason}{', run git lfs pull' if reason is IgnoreReason.LFS else ''})"


def _may_be_data(listing: FileListing) -> dict[str, tuple[str, int]]:
    """Return the reason and the bytes of each ignored file that is not known to be metadata."""
    found = listing.found
    top = os.path.commonpath([os.path.dirname(file.path) for file in listing.files] or [found.root]) + "/"
    has_many_scripts = sum(reason is IgnoreReason.SCRIPT for reason, _ in listing.ignored.values()) > FEW_SCRIPTS
    ignored: dict[str, tuple[str, int]] = {
        path: (reason, size)
        for path, (reason, size) in listing.ignored.items()
        if reason in MAY_BE_DATA
        or (reason is IgnoreReason.CARD and not top.startswith(os.path.dirname(path) + "/"))
        or (reason is IgnoreReason.SCRIPT and has_many_scripts)
    }
    for folder in found.guessed if found.kind == "folder" else ():
        ignored |= {
            path: (f"its folder: {found.skipped[folder]}", os.path.getsize(path)) for path in _documents_below(folder)
        }
    return ignored


def much_ignored(listing: FileListing, read: int) -> str:
    """Describe the ignored files that may be data, unless they are negligible beside the bytes that are read."""
    ignored = _may_be_data(listing)
    size = sum(size for _, size in ignored.values())
    if size <= MOST_IGNORED * (size + read):
        return ""
    return f"{size / (size + read):.0%} of its bytes in files such as {_largest(listing, ignored)}"


def _ambiguity(listing: FileListing, options: ReadOptions) -> Ambiguity | None:
    found = listing.found
    files = listing.files
    if found.kind == "folder" and is_run_folder(found.root, options.run_folder):
        return "be a folder that no run writes to", "the files of dump_folder", []
    revisions = {match[0] for path in found.paths if (match := REVISION.search(found.name(path)))}
    if len(revisions) > 1:
        newest = max(revisions, key=lambda revision: os.path.getmtime(f"{found.root}/{revision}"))
        return "hold one revision of a dataset", f"{len(revisions)} revisions", _meant(listing, newest.strip("/"))
    if listing.is_dataset and len({file.format == "text" for file in files}) == 2:
        text = next(found.name(file.path) for file in files if file.format == "text")
        return "hold only the files of one dataset", f"the plain text {text} beside them", _meant(listing)
    return _two_generations(listing) or _one_stem(listing) or _ignores_much(listing)


def _two_generations(listing: FileListing) -> Ambiguity | None:
    """``save_to_disk`` leaves the shards of an earlier save, if their number was another."""
    paths = [file.path for file in listing.files]
    shards = {path: match.groups() for path in paths if (match := SHARD.fullmatch(path))}
    if len(set(shards.values())) == len({name for name, _ in shards.values()}):
        return None
    newest = {shards[path][0]: path for path in sorted(shards, key=os.path.getmtime)}
    stale = {path for path, shard in shards.items() if shard != shards[newest[shard[0]]]}
    pair = " and ".join(map(listing.found.name, (min(stale), newest[shards[min(stale)][0]])))
    return "hold one generation of shards", f"both {pair}", [path for path in paths if path not in stale]


def _one_stem(listing: FileListing) -> Ambiguity | None:
    stems = {without_format(file.path): [] for file in listing.files}
    by_ending = defaultdict(list)
    ignored = (path for path, (reason, _) in listing.ignored.items() if reason is IgnoreReason.STEM)
    for path in (*(file.path for file in listing.files), *ignored):
        if (stem := without_format(path)) in stems:
            stems[stem].append(path)
            by_ending[suffixes(path)].append(path)
    if (pair := next((paths[:2] for paths in stems.values() if len(paths) > 1), None)) is None:
        return None
    problem = "both " + " and ".join(map(listing.found.name, pair))
    complete = next((paths for paths in by_ending.values() if len(paths) == len(stems)), None)
    rule = "hold one data file of each stem"
    return rule, problem if complete else f"{problem}: move one away, or rename it if their rows differ", complete


def _ignores_much(listing: FileListing) -> Ambiguity | None:
    read = sum(file.size for file in listing.files)
    if not (problem := much_ignored(listing, read)):
        return None
    rule = f"hold at most {MOST_IGNORED:.0%} of files that are not read"
    ignored = _may_be_data(listing)
    if max(ignored.values(), key=lambda each: each[1])[0] is IgnoreReason.LFS:
        return rule, problem, None
    scripts = [path for path, (reason, _) in ignored.items() if reason is IgnoreReason.SCRIPT]
    in_skipped_folders = [path for path in ignored if path not in listing.ignored]
    larger = (paths for paths in (scripts, in_skipped_folders) if sum(ignored[path][1] for path in paths) > read)
    wanted = next(larger, None) or _meant(listing)
    endings = set(map(suffixes, wanted))
    pages = [path for path, (reason, _) in ignored.items() if reason is IgnoreReason.CARD and suffixes(path) in endings]
    return rule, problem, wanted + pages


def _documents_below(folder: str) -> Iterator[str]:
    """Yield the files of text or rows in a skipped folder. Caches hold arrays, Arrow tables and descriptions."""
    for parent, _, names in os.walk(folder):
        for name in names:
            kind = FORMATS.get(suffixes(name)[0])
            path = os.path.join(parent, name)
            if kind in ("text", "jsonl", "parquet") and not name.endswith("-description.txt") and os.path.isfile(path):
                yield path


def _meant(listing: FileListing, within: str = "") -> list[str]:
    """Return the files that are read. Plain text gives way to the rows of a dataset, and to tokens."""
    ignored = listing.ignored.items()
    links = [path for path, (reason, _) in ignored if reason is IgnoreReason.COPY and within]
    paths = [path for path in (*(file.path for file in listing.files), *links) if within in path]
    others = [path for path in paths if FORMATS.get(suffixes(path)[0]) != "text"]
    tokens = [path for path, (reason, _) in ignored if reason is IgnoreReason.TOKENS and within in path]
    return (others if listing.is_dataset else others and paths) or tokens or paths


def _remedy(path: str, listing: FileListing, wanted: list[str], options: ReadOptions) -> str:
    """Name a path for the wanted files, or one for each ending, in the form in which the user wrote ``path``."""
    by_ending = defaultdict(list)
    for each in wanted:
        by_ending[suffixes(each)].append(each)
    here = "" if os.path.isabs(os.path.expanduser(path)) else os.path.join(absolute("."), "")
    if wanted and (found := _selecting(listing, wanted, options)):
        return f"set it to {shlex.quote(found.removeprefix(here))}{_dtype_hint(wanted[0], options)}"
    if len(by_ending) > 1 and all(several := [_selecting(listing, each, options) for each in by_ending.values()]):
        return f"name {' and '.join(shlex.quote(each.removeprefix(here)) for each in several)} in [[data.sources]]"
    return "move the files to read into a folder of their own, or name them in [[data.sources]]"


def _selecting(listing: FileListing, wanted: list[str], options: ReadOptions) -> str:
    """Return a clear path for some files; empty if there is none."""
    for candidate in dict.fromkeys(_patterns(listing, wanted)):
        with contextlib.suppress(ConfigError):
            tried = list_files(candidate, options)
            if {file.path for file in tried.files} == set(wanted) and _ambiguity(tried, options) is None:
                return candidate
    return ""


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
        if shard := SHARD.fullmatch(names[0]):
            yield f"{folder}/{depth}{glob.escape(start)}*of?{shard[2]}*{end}"
    yield wanted[0]


def _dtype_hint(path: str, options: ReadOptions) -> str:
    """Return the option that bare ids need. They are uint32 if every second 16 bits are small."""
    indexed = os.path.exists(f"{os.path.splitext(path)[0]}.idx")
    start = first_bytes(path, 4096)
    if format_of(path) != "tokens" or options.dtype or indexed or start.startswith(b"\x93NUMPY"):
        return ""
    wide = not any(start[3::4]) and max(start[2::4], default=0) < 4
    return f" and add {options.beside('dtype')}={'uint32' if wide else 'uint16'}"
