"""Which of the files under a path are data, and why each of the others is ignored.

A file that is named by itself is always read. ``ambiguity`` refuses the folders that these rules cannot decide.

Ignored are cards and metadata; caches and the folders of runs; a link to, or another compression of, a file that is
read; hidden and empty files, Git LFS pointers and unknown formats; and token files beside text, which were probably
made from it.
"""

from __future__ import annotations

import enum
import mimetypes
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.file_ranges import (
    ROW_FORMATS,
    FileRange,
    first_bytes,
    format_of,
    is_json_lines,
    suffixes,
)
from monarch_titan.data.formats.json_array import JsonArray, is_json_array
from monarch_titan.data.formats.rows import begin_alike
from monarch_titan.data.selection.search import FoundFiles, search
from monarch_titan.data.selection.splits import find_splits, is_script
from monarch_titan.errors import ConfigError

CARD = re.compile(
    r"(readme([._-]\w{2,5})?|licen[cs]e(-(mit|apache|code|data))?|copying|notice|citation|dataset_card)"
    r"(\.(md|txt|rst|cff))?",
    re.IGNORECASE,
)

METADATA = re.compile(
    r"(merges|vocab|requirements|urls|(md5|sha\d*|check)sums?)\.txt"
    r"|(dataset_(dict|infos?)|state|meta(data)?|index|tokenizer|vocab)\.json|meta\.pkl"
    r"|.*\.(idx|index|metadata|crc|md5|sha256|lock|log|toml|ya?ml|sh)|_[^.]*",
    re.IGNORECASE,
)

CACHE = re.compile(r"cache-[0-9a-f_of]+\.arrow|.*indexmap.*\.npy|.*-(document|sample|shuffle)_index\.npy")

NOT_IDS = re.compile(r"(.*[._-])?(masks?|labels|position_ids|token_type_ids|offsets|lengths)([._-].*)?\.(npy|bin)")

LFS_POINTER = re.compile(rb"version https://git-lfs\S+\s+oid \S+\s+size (\d+)\s*")

CONVERTED = (".jsonl", ".jsonl.gz", ".jsonl.zst", ".ndjson", ".parquet")
"""A JSON array beside a file of its name with such an ending is a copy, if they begin alike."""


class IgnoreReason(enum.StrEnum):
    """Why a file is ignored."""

    EMPTY = "empty"
    CARD = "card"
    SCRIPT = "script or notes"
    METADATA = "metadata"
    CACHE = "cache"
    COPY = "copy"
    LFS = "Git LFS pointer"
    MEDIA = "not text"
    UNKNOWN = "unknown format"
    NOT_LINES = "JSON without rows"
    NOT_IDS = "not token ids"
    TOKENS = "tokens beside text"
    TEXT = "text beside tokens"
    CHATS = "chats beside text"
    SPLIT = "another split"
    UNFINISHED = "an unfinished last line or stream"
    EARLIER = "not read when the run began"


@dataclass(kw_only=True, slots=True)
class FileListing:
    """The files under a path."""

    found: FoundFiles
    files: list[FileRange] = field(default_factory=list)
    ignored: dict[str, tuple[IgnoreReason, int]] = field(default_factory=dict)
    """Path -> reason and bytes. Those of an LFS pointer are the bytes that it stands for."""
    originals: dict[FileRange, FileRange] = field(default_factory=dict)
    """A file -> the namesake whose copy it is taken for. ``copies`` compares the two."""
    splits: dict[str, str] = field(default_factory=dict)
    """Path -> ``train``, ``validation`` or ``test``, for files of a known format whose names say so."""
    is_dataset: bool = False
    """Whether it has documents in rows or tokens, and a card or splits. Its other text is then not data."""

    def ignore(self, reason: IgnoreReason, which: Callable[[FileRange], object]) -> None:
        """Move some of the files to the ignored ones."""
        self.ignored |= {file.path: (reason, file.size) for file in self.files if which(file)}
        self.files = [file for file in self.files if file.path not in self.ignored]

    def ignore_copies(self, originals: Mapping[FileRange, FileRange]) -> None:
        """Ignore the files that are taken for copies of others."""
        self.originals |= originals
        self.ignore(IgnoreReason.COPY, lambda file: file in originals)


def list_files(path: str | None, options: ReadOptions, *, tokens: bool | None = None) -> FileListing:
    """Return the files under a path. Raises ConfigError if it matches nothing, and OSError.

    Args:
        tokens: whether to read the token files or the text, if there are both. By default the text, unless
            ``options.dtype`` is set. Token files beside text were probably made from it.
    """
    listing = FileListing(found=search(path, options))
    for each in listing.found.paths:
        _add(listing, each, options)
    if listing.found.kind in ("file", "standard library"):
        return listing
    listing.ignore_copies(dict(_converted_arrays(listing.files, options)))
    _ignore_duplicates(listing)
    listing.splits = find_splits(listing.found, listing.files)
    has_card = any(reason is IgnoreReason.CARD for reason, _ in listing.ignored.values())
    listing.is_dataset = any(file.format != "text" for file in listing.files) and (has_card or bool(listing.splits))
    others = [file for file in listing.files if tokens is not False or not file.has_tokens]
    if any(file.has_tokens or (listing.is_dataset and file.format != "text") for file in others):
        listing.ignore(IgnoreReason.SCRIPT, is_script)
    if len({file.has_tokens for file in listing.files}) == 2:
        wanted = bool(options.dtype) if tokens is None else tokens
        listing.ignore(IgnoreReason.TEXT if wanted else IgnoreReason.TOKENS, lambda file: file.has_tokens != wanted)
    return listing


def _add(listing: FileListing, path: str, options: ReadOptions) -> None:
    size = os.path.getsize(path)
    chosen = listing.found.kind in ("file", "standard library")
    reason = (None if chosen else _reason_by_name(os.path.basename(path))) if size else IgnoreReason.EMPTY
    if reason is None and 100 < size < 200 and (pointer := LFS_POINTER.fullmatch(first_bytes(path, size))):
        reason = IgnoreReason.LFS
        size = int(pointer[1])
    if reason is None and suffixes(path) == (".json", "") and not chosen:
        reason = _reason_for_json(FileRange(path, size, "jsonl"), options)
    if reason is None and (kind := format_of(path)) is not None:
        listing.files.append(FileRange(path, size, kind))
        return
    media = (mimetypes.guess_type(path)[0] or "").startswith(("image/", "audio/", "video/", "font/"))
    listing.ignored[path] = reason or (IgnoreReason.MEDIA if media else IgnoreReason.UNKNOWN), size


def _reason_for_json(file: FileRange, options: ReadOptions) -> IgnoreReason | None:
    """Return why a ``.json`` file in a folder is no data, or None if it has rows in its lines or in an array."""
    if not is_json_array(file):
        return None if is_json_lines(file.path, options.text_field) else IgnoreReason.NOT_LINES
    try:
        JsonArray(file, options).check()
    except ConfigError:  # an index of files, for example
        return IgnoreReason.NOT_LINES
    return None


def _reason_by_name(name: str) -> IgnoreReason | None:
    rules = (
        (CARD, IgnoreReason.CARD),
        (METADATA, IgnoreReason.METADATA),
        (CACHE, IgnoreReason.CACHE),
        (NOT_IDS, IgnoreReason.NOT_IDS),
    )
    return next((reason for rule, reason in rules if rule.fullmatch(name)), None)


def without_compression(path: str) -> str:
    """Return the name that all compressed forms of a file share."""
    return os.path.splitext(path)[0] if suffixes(path)[1] else path


def without_format(path: str) -> str:
    """Return the name that all formats and compressed forms of a file share."""
    return os.path.splitext(without_compression(path))[0]


def converted_files(
    files: Iterable[FileRange], options: ReadOptions, known: Iterable[FileRange] = ()
) -> Iterator[tuple[FileRange, FileRange]]:
    """Yield pairs such as ``a.jsonl`` and an ``a.parquet`` that was made from it. The second is never ``known``."""
    by_name: defaultdict[str, list[FileRange]] = defaultdict(list)
    for is_new, group in ((False, known), (True, files)):
        for file in (each for each in group if each.format in ROW_FORMATS):
            namesakes = by_name[without_format(file.path)]
            if is_new and (first := next((each for each in namesakes if begin_alike(each, file, options)), None)):
                yield first, file
            namesakes.append(file)


def _converted_arrays(files: list[FileRange], options: ReadOptions) -> Iterator[tuple[FileRange, FileRange]]:
    """Yield each JSON array whose rows another of the files has in a second format, and that file."""
    by_path = {file.path: file for file in files}
    for array in (file for file in files if suffixes(file.path) == (".json", "")):
        others = filter(None, (by_path.get(without_format(array.path) + ending) for ending in CONVERTED))
        if other := next((each for each in others if is_json_array(array) and begin_alike(array, each, options)), None):
            yield array, other


def _ignore_duplicates(listing: FileListing) -> None:
    """Keep one of the links to a file, and one of its compressed forms. Plain files come first."""
    found = listing.found
    seen = set()
    links = set()
    forms: dict[str, FileRange] = {}
    originals = {}
    root = os.path.realpath(found.root)

    def real(path: str) -> str:
        return found.links.get(path) or os.path.join(root, found.name(path))

    for file in sorted(listing.files, key=lambda file: (file.compressed, file.path in found.links)):
        first = forms.setdefault(without_compression(file.path), file)
        if real(file.path) in seen:
            links.add(file.path)
        elif first != file:
            originals[file] = first
        seen.add(real(file.path))
    listing.ignore(IgnoreReason.COPY, lambda file: file.path in links)
    listing.ignore_copies(originals)
    targets = set(found.links.values())
    for path, (_, size) in listing.ignored.items():
        if path not in found.links and real(path) in targets:  # as the blobs in a cache of the Hugging Face Hub
            listing.ignored[path] = IgnoreReason.COPY, size
