"""A position in a source that was begun before monarch-titan 0.8.0. See ``stored.numbered_documents``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from monarch_titan.data.reading.text_files import shuffled


@dataclass(kw_only=True, slots=True, order=True)
class DocumentCursor:
    """A position in a source. Files, blocks and documents are counted in the order of the epoch."""

    epoch: int = 0
    file: int = 0
    block: int = 0
    first: int = 0
    """Documents before the block."""
    line: int = 0
    """Lines of the file before the block."""
    document: int = 0
    token: int = 0
    """Tokens of the document that were used as input. For a chat: how many of its last messages are done."""

    @classmethod
    def of(cls, state: Mapping[str, Any]) -> DocumentCursor:
        """Return the cursor in a source's saved state."""
        return cls(**{field.name: state.get(field.name, 0) for field in dataclasses.fields(cls)})


def shard_rows(cursor: DocumentCursor, documents: int, shard: int, num_shards: int) -> Iterator[int]:
    """Yield the indices of a shard's remaining documents in the cursor's block, moving the cursor to each.

    The document at position i of an epoch belongs to shard ``i % num_shards``.
    """
    first = cursor.first
    lowest = max(first, cursor.document)
    if positions := range(lowest + (shard - lowest) % num_shards, first + documents, num_shards):
        # Seeded by position, so that a resumed epoch need not shuffle the earlier blocks.
        order = shuffled(documents, f"{cursor.epoch} {first}" if cursor.epoch else None)
        for position in positions:
            if position != cursor.document:
                cursor.document = position
                cursor.token = 0
            yield order[position - first]
