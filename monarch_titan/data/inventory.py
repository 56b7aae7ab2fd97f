"""List and check all sources of a dataloader before a run starts, and describe what is read."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from rich.filesize import decimal

from monarch_titan.data.chat_rows import MESSAGES, PAIRS, chat_field
from monarch_titan.data.documents import TO_CHANGE_DATA
from monarch_titan.data.file_ranges import suffixes
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.ambiguity import much_ignored, refusal
from monarch_titan.data.selection.changes import SourceAtStart, holds, list_again, list_new
from monarch_titan.data.selection.listing import FileListing, IgnoreReason, list_files
from monarch_titan.data.selection.manifest import ListedSource, ManifestEntry
from monarch_titan.data.selection.search import absolute
from monarch_titan.data.sources import ConfiguredSource, readable
from monarch_titan.errors import ConfigError
from monarch_titan.runtime.plurals import plural

SHOWN_REASONS = 4
SHOWN_FOLDERS = 6
SHOWN_KEYS = 12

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
    marks: dict[tuple[int, int], str | None] = field(default_factory=dict)
    """``ManifestEntry.mark`` of each file -> the path of a source that has it."""
    left_out: list[str] = field(default_factory=list)
    """Those of the warnings that tell of files which a resumed run does not take."""
    first_ids: dict[str, Counter[int]] = field(default_factory=dict)
    """The first file of each source of flat token arrays -> how often each id occurs at its start."""


def take_inventory(
    sources: Sequence[ConfiguredSource],
    before: Sequence[ListedSource] = (),
    *,
    check_rows: Callable[[Corpus], None] = lambda _: None,
    is_accepted: bool = False,
) -> DataInventory:
    """List the files, check their permissions and headers, and sample their content.

    Raises ConfigError if a new source breaks a rule. A new file of an earlier source that does so is only left out,
    so that it stops no queued job. Each later start judges it again.

    Args:
        before: the manifest of the checkpoint to resume from.
        check_rows: raises ConfigError for new files with too many unusable rows.
        is_accepted: whether an earlier start has accepted the sources. Validation data is not in its manifest.
    """
    listings = _Listings(sources)
    numbers = _match(before, listings)
    pairs = [*zip(before, numbers, strict=True), *((None, n) for n in range(len(sources)) if n not in numbers)]
    removed = [earlier for earlier, number in pairs if earlier is not None and number is None]
    inventory = DataInventory(manifest=[], lines=[], owners={}, first_files=[])
    for earlier, number in pairs:
        if number is None or not sources[number].weight:
            source = earlier or ListedSource(path=listings.path(number or 0))
            inventory.manifest.append(replace(source, number=number))
            inventory.marks.update((entry.mark, source.path) for entry in source.entries)
            reason = "it is not among the sources any more" if number is None else "its weight is 0"
            inventory.lines.append(f"data: {source.path or 'the standard library'} is not read: {reason}")
            continue
        source = sources[number]
        with readable(source.options.option):
            if earlier is None or not earlier.entries:
                listed = _new_source(source, listings[number], check_rows, is_accepted=is_accepted)
            else:
                listed = list_again(earlier, source.path, source.options)
                _refuse_known(source, listed.source.entries[len(earlier.entries) :], removed)
                listed = _with_usable_files(source, listed, check_rows, inventory.left_out)
            if problem := much_ignored(listed.listing, sum(entry.size for entry in listed.source.entries)):
                inventory.left_out.append(f"data: {source.path} has {problem}, which are not read")
            _add(inventory, source, replace(listed, source=replace(listed.source, number=number)))
    inventory.warnings.extend(inventory.left_out)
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

    def is_moved(source: ListedSource, listing: FileListing) -> bool:
        # Beside a source with the weight 0, some of its files are a source of their own.
        is_part = by_path[source.path] and {file.path for file in listing.files} < {f.path for f in source.files()}
        return not is_part and holds(listing, source)

    searches = (
        lambda source: read(by_path[source.path]),
        lambda source: (number for number in read(free) if is_moved(source, listings[number])),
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
    """Raise ConfigError if a source's new files largely duplicate a removed source, and so would be trained again.

    The limit is half of the new files' bytes or half of the other source's, whichever is smaller.
    """
    identities = {entry.mark for entry in new}
    total = sum(entry.size for entry in new)
    for other in others if new else ():
        shared = sum(entry.size for entry in other.entries if entry.mark in identities)
        if 2 * shared > min(total, sum(entry.size for entry in other.entries)):
            value = f"{source.path!r} with files of {other.path!r} (keep them a source of their own; {TO_CHANGE_DATA})"
            raise source.options.error("gain no files that the run has read in another source", value)


def _new_source(
    source: ConfiguredSource, listing: FileListing, check_rows: Callable[[Corpus], None], *, is_accepted: bool
) -> SourceAtStart:
    options = source.options
    if not (is_accepted and listing.files) and (error := refusal(source.path, listing, options)) is not None:
        raise error
    listed = list_new(source.path, listing, options)
    corpus = Corpus.of(source.path, options, listed.source)
    corpus.check(new=not is_accepted)
    corpus.count(1)
    if not is_accepted:
        _check_new(corpus, check_rows)
    return replace(listed, source=replace(listed.source, rules=corpus.measured_rules()))


def _check_new(corpus: Corpus, check_rows: Callable[[Corpus], None]) -> None:
    options = corpus.options
    if (
        options.field is None
        and options.rules.order
        and not corpus.begins_with_chats()
        and (chats := chat_field(corpus.unused_keys()))
    ):
        option = options.beside("text_field")
        rule = f'be set if rows have both "text" and "{chats}"'
        value = f'none for {corpus.path!r}: "{MESSAGES}" trains the answers of the chats, and "text" the plain texts'
        raise ConfigError.must(option, rule, value)
    check_rows(corpus)


def _with_usable_files(
    source: ConfiguredSource, listed: SourceAtStart, check_rows: Callable[[Corpus], None], warnings: list[str]
) -> SourceAtStart:
    """Return a resumed source without those of its added files that break a rule."""
    whole = listed.source
    errors = []

    def corpus_of(entries: list[ManifestEntry]) -> Corpus:
        return Corpus.of(source.path, source.options, replace(whole, entries=entries, counts=[], first_sizes=[]))

    def usable(entries: list[ManifestEntry]) -> list[ManifestEntry]:
        try:
            with readable(source.options.option):
                (corpus := corpus_of(entries)).check()
                _check_new(corpus, check_rows)
        except ConfigError as error:
            if half := len(entries) // 2:
                return usable(entries[:half]) + usable(entries[half:])
            errors.append(error.message.replace(source.options.option, "it", 1))
            listed.listing.ignored[os.path.join(whole.root, entries[0].name)] = IgnoreReason.REFUSED, entries[0].size
            return []
        return entries

    known = whole.entries[: len(whole.entries) - listed.added]
    corpus_of(known).check(new=False)
    added = usable(whole.entries[len(known) :]) if listed.added else []
    if not errors:
        return listed
    warnings.append(f"data: {source.path} has {plural(len(errors), 'new file')} that the run leaves out: {errors[0]}")
    counts = [*whole.counts[:-1], len(known + added)] if added else whole.counts[:-1]
    return replace(listed, source=replace(whole, entries=known + added, counts=counts), added=len(added))


def _add(inventory: DataInventory, source: ConfiguredSource, listed: SourceAtStart) -> None:
    options = source.options
    found = listed.listing.found
    corpus = Corpus.of(source.path, options, listed.source)
    root = os.path.realpath(found.root)
    for file in corpus.files:
        inventory.owners.setdefault(
            found.links.get(file.path) or os.path.join(root, found.name(file.path)), options.option
        )
    inventory.lines.append(_describe(source, listed))
    marks = {entry.mark for entry in listed.source.entries}
    if not inventory.marks.keys().isdisjoint(marks):
        other = next(path for mark, path in inventory.marks.items() if mark in marks)
        inventory.lines.append(f"data: {source.path} shares files with {other}, so their rows are trained again")
    inventory.marks.update(dict.fromkeys(marks, source.path))
    inventory.manifest.append(listed.source)
    if ids := corpus.first_ids():
        inventory.first_ids[corpus.files[0].path] = ids
    inventory.first_files.append(corpus.files[0].path)
    if corpus.begins_with_chats():
        inventory.chats.append(corpus)
    elif options.field != "text" and not set(QUESTIONS).isdisjoint(unused := corpus.unused_keys()):
        inventory.warnings.append(_describe_unused(source, unused))


def _describe_unused(source: ConfiguredSource, keys: list[str]) -> str:
    options = source.options
    names = ", ".join(f'"{key[:80]}"' for key in keys[:SHOWN_KEYS])
    if len(keys) > SHOWN_KEYS:
        names += f" and {len(keys) - SHOWN_KEYS} more"
    remedy = 'if it answers a question, call the two fields "prompt" and "completion"'
    if options.text_field != "text":
        remedy += ", and remove text_field"
    return f'data: {source.path}: "{options.text_field}" is read as plain text, without {names}; {remedy}'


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
    if (listed.source.rules.order == "shuffled") != (source.options.rules.order == "shuffled"):
        line += ", in the order with which it began"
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
