"""Finds the files that a data position refers to, if its checkpoint has no data manifest.

Such a checkpoint has a fingerprint for each source: a checksum of the files' sizes or, in the oldest ones, a count of
documents. A start turns these into a manifest, which its checkpoints then have.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from monarch_titan.data.documents import EARLIER_RULES, TO_CHANGE_DATA
from monarch_titan.data.file_ranges import FileRange, fingerprint
from monarch_titan.data.selection.changes import listed_source
from monarch_titan.data.selection.listing import list_files
from monarch_titan.data.selection.manifest import ListedSource
from monarch_titan.data.selection.search import absolute
from monarch_titan.data.sources import ConfiguredSource, readable, require_sources
from monarch_titan.errors import ConfigError
from monarch_titan.stored.data_files import indexed_files, released_files
from monarch_titan.stored.indexed_corpus import IndexedCorpus


def upgraded_manifest(
    manifest: Sequence[ListedSource], fingerprints: Sequence[str | int], sources: Sequence[ConfiguredSource]
) -> list[ListedSource]:
    """Return a checkpoint's sources, with the files of each that is read. Raises ConfigError for other data.

    Args:
        manifest: that of the checkpoint; empty if it has none.
        fingerprints: one for each source of the checkpoint; an empty text for one that was not read.
    """
    if not manifest:
        return _from_fingerprints(fingerprints, sources)
    read = {_path(source): source for source in reversed(sources) if source.weight}
    upgraded = list(manifest)
    for index, earlier in enumerate(manifest):
        if earlier.unlisted is not None and (source := read.get(earlier.path)) is not None:
            if (listed := _listed(source, earlier.unlisted)) is None:
                raise _other_data(source, earlier.unlisted)
            upgraded[index] = listed
    return upgraded


def _from_fingerprints(fingerprints: Sequence[str | int], sources: Sequence[ConfiguredSource]) -> list[ListedSource]:
    """Find each source of a checkpoint among the configured ones, first at its own index."""
    require_sources(len(fingerprints), len(sources))
    free = [number for number, source in enumerate(sources) if source.weight]
    found = []
    for index, saved in enumerate(fingerprints):
        if saved == "" or not sources[index].weight:
            found.append(ListedSource(path=_path(sources[index]), unlisted=None if saved == "" else saved))
            continue
        for number in [index] if isinstance(saved, int) else sorted(free, key=lambda number: number != index):
            if (listed := _listed(sources[number], saved)) is not None:
                found.append(listed)
                free.remove(number)
                break
        else:
            raise _other_data(sources[index], saved)
    return found


def _listed(source: ConfiguredSource, saved: str | int) -> ListedSource | None:
    """Return a source with the files that have a fingerprint, or None if it has no such files."""
    path = source.path
    options = source.options
    indexed = isinstance(saved, int)
    with readable(options.option):
        listing = list_files(path, options)
        without_cards = list_files(path, replace(options, rules=EARLIER_RULES)).files
        earlier = [released_files(path, options.dtype), without_cards, listing.files]
        for found in [indexed_files(path)] if indexed else earlier:
            files = [FileRange(absolute(file.path), file.size, file.format) for file in found]
            if not files or not (indexed or fingerprint(files) == saved):
                continue
            if indexed and saved:  # this takes a pass over the data, but only in the start that upgrades the run
                IndexedCorpus(path, options.encoding, files).resume_from(saved)
            read = {file.path for file in files}
            left_out = [listing.found.name(file.path) for file in listing.files if file.path not in read]
            return replace(listed_source(path, listing, files, options), left_out=left_out, indexed=indexed)
    return None


def _path(source: ConfiguredSource) -> str | None:
    return source.path and absolute(source.path)


def _other_data(source: ConfiguredSource, saved: str | int) -> ConfigError:
    now = fingerprint(list_files(source.path, source.options).files)
    return source.options.error(f"hold the data of the checkpoint ({saved})", f"{now} ({TO_CHANGE_DATA})")
