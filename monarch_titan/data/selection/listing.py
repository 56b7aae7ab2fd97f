"""Which of the files under a path are data, and why each of the others is ignored.

A file that is named by itself is always read. ``ambiguity`` refuses the folders that these rules cannot decide.

Ignored are cards and metadata; caches and the folders of runs; a link to, or another compression of, a file that is
read; other splits; hidden and empty files, Git LFS pointers and unknown formats; and token files beside text.
"""

from __future__ import annotations

import enum
import mimetypes
import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field

from monarch_titan.data.documents import ReadOptions, UnusableDocument
from monarch_titan.data.file_ranges import (
    FileRange,
    first_bytes,
    format_of,
    is_json_lines,
    suffixes,
)
from monarch_titan.data.formats.json_array import JsonArray, is_json_array
from monarch_titan.data.formats.rows import first_row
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
    r"|.*\.(idx|index|metadata|crc|md5|sha256|lock|log|out|err|toml|ya?ml|sh)|_[^.]*",
    re.IGNORECASE,
)

DESCRIPTIONS = re.compile(
    r"(.*[._-])?(config|index|info|manifest|map|meta(data)?|stat(istic)?s|summary)\.jsonl?", re.IGNORECASE
)
"""Files with such a name are metadata, unless they begin with a document."""

CACHE = re.compile(r"cache-[0-9a-f_of]+\.arrow|.*indexmap.*\.npy|.*-(document|sample|shuffle)_index\.npy")

NOT_IDS = re.compile(r"(.*[._-])?(masks?|labels|position_ids|token_type_ids|offsets|lengths)([._-].*)?\.(npy|bin)")

LFS_POINTER = re.compile(rb"version https://git-lfs\S+\s+oid \S+\s+size (\d+)\s*")

CONVERTED = (".jsonl", ".jsonl.gz", ".jsonl.zst", ".ndjson", ".parquet")
"""A JSON array is ignored beside a file of its stem with such an ending."""


class IgnoreReason(enum.StrEnum):
    """Why a file is ignored."""

    EMPTY = "empty"
    CARD = "card"
    SCRIPT = "script or notes"
    METADATA = "metadata"
    CACHE = "cache"
    COPY = "copy"
    STEM = "the stem of another file"
    GENERATION = "another number of shards"
    REFUSED = "unusable"
    BESIDE = "plain text beside a dataset"
    LFS = "Git LFS pointer"
    MEDIA = "not text"
    UNKNOWN = "unknown format"
    NOT_LINES = "JSON without rows"
    NOT_IDS = "not token ids"
    TOKENS = "tokens beside text"
    TEXT = "text beside tokens"
    CHATS = "chats beside text"
    SPLIT = "another split"
    UNFINISHED = "an unfinished last line"
    EARLIER = "not read when the run began"


@dataclass(kw_only=True, slots=True)
class FileListing:
    """The files under a path."""

    found: FoundFiles
    files: list[FileRange] = field(default_factory=list)
    ignored: dict[str, tuple[IgnoreReason, int]] = field(default_factory=dict)
    """Path -> reason and bytes. Those of an LFS pointer are the bytes that it stands for."""
    splits: dict[str, str] = field(default_factory=dict)
    """Path -> ``train``, ``validation`` or ``test``, for files of a known format whose names say so."""
    is_dataset: bool = False
    """Whether it has documents in rows or tokens, and a card or splits. Its other text is then not data."""

    def ignore(self, reason: IgnoreReason, which: Callable[[FileRange], object]) -> None:
        """Move some of the files to the ignored ones."""
        self.ignored |= {file.path: (reason, file.size) for file in self.files if which(file)}
        self.files = [file for file in self.files if file.path not in self.ignored]


def list_files(path: str | None, options: ReadOptions, *, tokens: bool | None = None) -> FileListing:
    """Return the files under a path. Raises ConfigError if it matches nothing, and OSError.

    Args:
        tokens: whether to read the token files or the text, if there are both. By default the text, unless
            ``options.dtype`` is set. Token files beside text were probably made from it.
    """
    listing = FileListing(found=search(path, options))
    for each in listing.found.paths:
        # A pattern such as docs/**/*.md asks for the README of each subfolder, too.
        is_wanted = listing.found.kind == "pattern" and "/" in listing.found.name(each) and bool(options.rules.order)
        _add(listing, each, options, reads_card=is_wanted and suffixes(str(path)) == suffixes(each) != ("", ""))
    if listing.found.kind in ("file", "standard library"):
        return listing
    paths = {file.path for file in listing.files}
    converted = (file for file in listing.files if any(without_format(file.path) + end in paths for end in CONVERTED))
    listing.ignore(
        IgnoreReason.STEM, {file for file in converted if is_json_array(file) and not file.compressed}.__contains__
    )
    _ignore_duplicates(listing)
    listing.splits = find_splits(listing.found, listing.files, is_earlier=not options.rules.order)
    has_card = any(reason is IgnoreReason.CARD for reason, _ in listing.ignored.values())
    listing.is_dataset = any(file.format != "text" for file in listing.files) and (has_card or bool(listing.splits))
    others = [file for file in listing.files if tokens is not False or not file.has_tokens]
    if any(file.has_tokens or (listing.is_dataset and file.format != "text") for file in others):
        listing.ignore(IgnoreReason.SCRIPT, is_script)
    present = {listing.splits.get(file.path, "train") for file in listing.files}
    preferred = ("validation", "test", "train") if options.held_out else ("train", "validation", "test")
    split = next((each for each in preferred if each in present), "")
    listing.ignore(IgnoreReason.SPLIT, lambda file: listing.splits.get(file.path, "train") != split)
    if len({file.has_tokens for file in listing.files}) == 2:
        wanted = bool(options.dtype) if tokens is None else tokens
        listing.ignore(IgnoreReason.TEXT if wanted else IgnoreReason.TOKENS, lambda file: file.has_tokens != wanted)
    return listing


def _add(listing: FileListing, path: str, options: ReadOptions, *, reads_card: bool) -> None:
    size = os.path.getsize(path)
    chosen = listing.found.kind in ("file", "standard library")
    reason = (None if chosen else _reason_by_name(os.path.basename(path))) if size else IgnoreReason.EMPTY
    if reason is IgnoreReason.CARD and reads_card:
        reason = None
    if reason is None and 100 < size < 200 and (pointer := LFS_POINTER.fullmatch(first_bytes(path, size))):
        reason = IgnoreReason.LFS
        size = int(pointer[1])
    if reason is None and suffixes(path) == (".json", "") and not chosen:
        reason = _reason_for_json(FileRange(path, size, "jsonl"), options)
    if reason in (None, IgnoreReason.NOT_LINES) and not chosen and DESCRIPTIONS.fullmatch(os.path.basename(path)):
        is_unusable = reason or isinstance(first_row(FileRange(path, size, "jsonl"), options), UnusableDocument)
        reason = IgnoreReason.METADATA if is_unusable else None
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


def _ignore_duplicates(listing: FileListing) -> None:
    """Keep one of the links to a file, and one of its compressed forms. Plain files come first."""
    found = listing.found
    seen = set()
    links = set()
    forms: dict[str, FileRange] = {}
    others = set()
    root = os.path.realpath(found.root)

    def real(path: str) -> str:
        return found.links.get(path) or os.path.join(root, found.name(path))

    for file in sorted(listing.files, key=lambda file: (file.compressed, file.path in found.links)):
        first = forms.setdefault(without_compression(file.path), file)
        if real(file.path) in seen:
            links.add(file.path)
        elif first != file:
            others.add(file.path)
        seen.add(real(file.path))
    listing.ignore(IgnoreReason.COPY, lambda file: file.path in links)
    listing.ignore(IgnoreReason.STEM, lambda file: file.path in others)
    targets = set(found.links.values())
    for path, (_, size) in listing.ignored.items():
        if path not in found.links and real(path) in targets:  # as the blobs in a cache of the Hugging Face Hub
            listing.ignored[path] = IgnoreReason.COPY, size
