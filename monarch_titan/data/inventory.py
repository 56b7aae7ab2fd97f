"""List and check all sources of a dataloader before a run starts, and describe what is read."""

from __future__ import annotations

import itertools
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from rich.filesize import decimal

from monarch_titan.data.chat_rows import MESSAGES, PAIRS, ChatRow
from monarch_titan.data.documents import TO_CHANGE_DATA
from monarch_titan.data.file_ranges import suffixes
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.changes import SourceAtStart, holds, list_again, list_new
from monarch_titan.data.selection.copies import ReadFile, compare_copies, refuse_twins
from monarch_titan.data.selection.listing import FileListing, list_files
from monarch_titan.data.selection.manifest import ListedSource, ManifestEntry
from monarch_titan.data.selection.search import absolute
from monarch_titan.data.sources import ConfiguredSource, readable
from monarch_titan.errors import ConfigError
from monarch_titan.runtime.plurals import plural

SHOWN_REASONS = 4
SHOWN_FOLDERS = 6
SHOWN_KEYS = 12

COMPARED_ROWS = 10

QUESTIONS = (*PAIRS.values(), "question")


@dataclass(frozen=True, kw_only=True, slots=True)
class DataInventory:
    """The data of one dataloader."""

    manifest: list[ListedSource]
    lines: list[str]
    """One for each source."""
    owners: dict[str, str]
    """Real path of each file that is read -> the option that names it."""
    first_files: list[str]
    """One file of each source that is read."""
    warnings: list[str] = field(default_factory=list)
    chats: list[Corpus] = field(default_factory=list)
    """The sources that begin with chats, which only the tokenizer can check."""
    new_chats: list[Corpus] = field(default_factory=list)
    """Those of them that the run has not begun. Validation data is never among them."""
    first_ids: dict[str, Counter[int]] = field(default_factory=dict)
    """The first file of each source of flat token arrays -> how often each id occurs at its start."""


def take_inventory(
    sources: Sequence[ConfiguredSource],
    before: Sequence[ListedSource] = (),
    *,
    compares_copies: bool = False,
    compared: Collection[tuple[int, int]] = (),
) -> DataInventory:
    """List the files, check their permissions and headers, and sample their content. Raises ConfigError.

    Args:
        before: the manifest of the checkpoint to resume from.
        compares_copies: whether to compare copies and namesakes with their originals, which reads them whole.
        compared: the ``ListedSource.copies`` of other dataloaders.
    """
    listings = _Listings(sources)
    numbers = _match(before, listings)
    pairs = [*zip(before, numbers, strict=True), *((None, n) for n in range(len(sources)) if n not in numbers)]
    inventory = DataInventory(manifest=[], lines=[], owners={}, first_files=[])
    read: list[ReadFile] = []
    for earlier, number in pairs:
        if number is None or not sources[number].weight:
            source = earlier or ListedSource(path=listings.path(number or 0))
            inventory.manifest.append(replace(source, number=number))
            reason = "it is not among the sources any more" if number is None else "its weight is 0"
            inventory.lines.append(f"data: {source.path or 'the standard library'} is not read: {reason}")
            continue
        options = sources[number].options
        with readable(options.option):
            listed = _list(sources[number], earlier, listings, number)
            is_new = earlier is None or not earlier.entries
            known = 0 if is_new else len(listed.source.entries) - listed.added
            _refuse_known(sources[number], listed.source.entries[known:], (e for e in before if e is not earlier))
            _add(inventory, sources[number], replace(listed, source=replace(listed.source, number=number)), known)
            if compares_copies:  # it is slow, so it comes after the other checks
                last = inventory.manifest[-1]
                files = last.files()
                passed = *last.copies, *compared
                copies = compare_copies(listed.listing, files, options, compared=passed, resumes=not is_new)
                inventory.manifest[-1] = replace(last, copies=copies)
                read += (ReadFile(file, options, index >= known) for index, file in enumerate(files))
    refuse_twins(read)
    return inventory


class _Listings:
    """The files of the configured sources, listed on first use."""

    def __init__(self, sources: Sequence[ConfiguredSource]) -> None:
        self.sources = sources
        self._listings = {}

    def path(self, number: int) -> str | None:
        path = self.sources[number].path
        return path and absolute(path)

    def __getitem__(self, number: int) -> FileListing:
        if number not in self._listings:
            source = self.sources[number]
            with readable(source.options.option):
                self._listings[number] = list_files(source.path, source.options)
        return self._listings[number]


def _match(before: Sequence[ListedSource], listings: _Listings) -> list[int | None]:
    """Return the index in the configuration of each earlier source: by its path, or else by its first file.

    If a source has gone and an unknown one has come, they count as the same. The comparison of their files then
    reports what differs, whereas a new source would silently read moved data from its beginning again.
    """
    free = dict.fromkeys(range(len(listings.sources)))
    numbers: list[int | None] = [None] * len(before)
    by_path: dict[str | None, list[int]] = defaultdict(list)
    for number in free:
        by_path[listings.path(number)].append(number)

    def read(candidates: Iterable[int]) -> Iterator[int]:
        return (number for number in candidates if number in free and listings.sources[number].weight)

    searches = (
        lambda source: read(by_path[source.path]),
        lambda source: (number for number in read(free) if holds(listings[number], source)),
        lambda source: (number for number in by_path[source.path] if number in free),
        lambda source: read(free if source.number is not None and source.entries else ()),
    )
    for search in searches:
        for index, source in enumerate(before):
            if numbers[index] is None:
                numbers[index] = next(search(source), None)
                free.pop(numbers[index], None)  # type: ignore[arg-type]
    return numbers


def _refuse_known(source: ConfiguredSource, new: list[ManifestEntry], others: Iterable[ListedSource]) -> None:
    """Raise ConfigError if a source's new files largely duplicate another source, and so would be trained again.

    The limit is half of the new files' bytes or half of the other source's, whichever is smaller.
    """
    identities = {entry.mark for entry in new}
    total = sum(entry.size for entry in new)
    for other in others if new else ():
        shared = sum(entry.size for entry in other.entries if entry.mark in identities)
        if 2 * shared > min(total, sum(entry.size for entry in other.entries)):
            value = f"{source.path!r} with files of {other.path!r} (keep them a source of their own; {TO_CHANGE_DATA})"
            raise source.options.error("gain no files that the run has read in another source", value)


def _list(source: ConfiguredSource, earlier: ListedSource | None, listings: _Listings, number: int) -> SourceAtStart:
    if earlier is None or not earlier.entries:
        return list_new(source.path, listings[number], source.options)
    return list_again(earlier, source.path, source.options)


def _add(inventory: DataInventory, source: ConfiguredSource, listed: SourceAtStart, known: int) -> None:
    options = source.options
    found = listed.listing.found
    corpus = Corpus.of(source.path, options, listed.source)
    corpus.check(known)
    root = os.path.realpath(found.root)
    for file in corpus.files:
        real = found.links.get(file.path) or os.path.join(root, found.name(file.path))
        if (owner := inventory.owners.setdefault(real, options.option)) != options.option:
            raise options.error(f"share no file with {owner}", repr(file.path))
    inventory.manifest.append(listed.source)
    if ids := corpus.first_ids():
        inventory.first_ids[corpus.files[0].path] = ids
    inventory.first_files.append(corpus.files[0].path)
    inventory.lines.append(_describe(source, listed))
    if corpus.begins_with_chats():
        inventory.chats.append(corpus)
        if not (known or options.held_out):
            inventory.new_chats.append(corpus)
    elif unused := corpus.unused_keys():
        # The keys are always named, but most corpora have metadata beside "text", which needs no warning.
        may_be_answer = options.text_field != "text" or any(question in unused for question in QUESTIONS)
        if (as_chats := _unread_chats(source, listed.source)) is None:
            lines = inventory.warnings if may_be_answer else inventory.lines
            lines.append(_describe_unused(source, unused))
            return
        if not (known or options.held_out) and options.text_field == "text" and _has_only_titles(corpus, as_chats):
            rule = 'hold chats without a field "text" that lacks their answers'
            remedy = f'to train the chats, set {options.beside("text_field")} = "{MESSAGES}"'
            remedy += "; to train only the texts, remove the chats' fields"
            raise options.error(rule, f"{source.path!r}: {remedy}")
        inventory.warnings.append(_describe_unread_chats(source))


def _has_only_titles(as_text: Corpus, as_chats: Corpus) -> bool:
    """Return whether most of the first rows have a text that is shorter than their chat's last message."""
    rows = itertools.islice(zip(as_text.documents(), as_chats.documents(), strict=False), COMPARED_ROWS)
    pairs = [(text, chat) for text, chat in rows if isinstance(text, str) and isinstance(chat, ChatRow)]
    return 2 * sum(len(text) < len(chat.messages[-1]["content"].strip()) for text, chat in pairs) > len(pairs)


def _describe_unread_chats(source: ConfiguredSource) -> str:
    options = source.options
    remedy = f'to train their answers after their questions, set {options.beside("text_field")} = "{MESSAGES}"'
    return f'chats: {source.path}: only the field "{options.text_field}" is read, as plain text; {remedy}'


def _describe_unused(source: ConfiguredSource, keys: list[str]) -> str:
    options = source.options
    names = ", ".join(f'"{key[:80]}"' for key in keys[:SHOWN_KEYS])
    if len(keys) > SHOWN_KEYS:
        names += f" and {len(keys) - SHOWN_KEYS} more"
    remedy = 'if it answers a question, call the two fields "prompt" and "completion"'
    if options.text_field != "text":
        remedy += f", and remove {options.beside('text_field')}"
    return f'data: {source.path}: "{options.text_field}" is read as plain text, without {names}; {remedy}'


def _unread_chats(source: ConfiguredSource, listed: ListedSource) -> Corpus | None:
    """Return the first file as chats, if rows that are read as text also have that shape."""
    try:
        first_file = replace(listed, entries=listed.entries[:1], counts=[])
        corpus = Corpus.of(source.path, replace(source.options, text_field=MESSAGES), first_file)
        return corpus if corpus.begins_with_chats() else None
    except ConfigError:  # a table without such columns
        return None


def _describe(source: ConfiguredSource, listed: SourceAtStart) -> str:
    """Return a line such as ``data: web: reads 2 .jsonl files (3.1 MB); ignores 1 file (2.0 kB): README.md (card)``."""
    entries = listed.source.entries
    listing = listed.listing
    endings = Counter("".join(suffixes(name)) for name in {entry.name for entry in entries})
    kinds = ", ".join(plural(count, f"{ending} file") for ending, count in sorted(endings.items()))
    title = "validation data" if source.options.held_out else "data"
    line = f"{title}: {source.path or 'the standard library'}: reads {kinds} ({decimal(sum(e.size for e in entries))})"
    if source.path and len(folders := sorted({e.name.split("/")[0] for e in entries if "/" in e.name})) > 1:
        line += f" in the folders {', '.join(folders[:SHOWN_FOLDERS])}{_others(len(folders) - SHOWN_FOLDERS + 1)}"
    first = {entry.mark: entry.name for entry in reversed(entries)}
    if source.path and (twins := [entry for entry in entries if first[entry.mark] != entry.name]):
        line += f", where {first[twins[0].mark]} looks like a duplicate of {twins[0].name}{_others(len(twins))}"
    if listed.added:
        added_bytes = sum(entry.size for entry in entries[-listed.added :])
        line += f", {plural(listed.added, 'file')} new or longer ({decimal(added_bytes)})"
    if listed.edited:
        line += f", {listed.edited:,} edited"
    groups: dict[str, list[tuple[int, str]]] = defaultdict(list)
    for path, (reason, size) in listing.ignored.items():
        groups[reason].append((size, listing.found.name(path)))
    if groups:
        total = decimal(sum(size for _, size in listing.ignored.values()))
        ranked = sorted(groups.items(), key=lambda group: -sum(size for size, _ in group[1]))
        examples = [f"{max(files)[1]}{_others(len(files))} ({reason})" for reason, files in ranked[:SHOWN_REASONS]]
        line += f"; ignores {plural(len(listing.ignored), 'file')} ({total}): {', '.join(examples)}"
        if len(ranked) > SHOWN_REASONS:
            line += ", ..."
    if skipped := listing.found.skipped:
        folder, reason = next(iter(skipped.items()))
        line += f"; skips the folder {listing.found.name(folder)} ({reason}){_others(len(skipped))}"
    return line


def _others(count: int) -> str:
    return f" and {count - 1:,} more" if count > 1 else ""
