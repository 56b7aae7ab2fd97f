"""What a source's earlier readers have read, before the run divided its data among another number of processes.

Reader r of n takes the documents at the positions r, r + n, ... of each epoch, and readers drift apart. So the n
cursors of a *layout*, which the data manifest has, describe exactly what it has read. The readers of the next layout
start without a position of their own. They skip these documents, and continue within the ones that were begun.

Readers of a source with fewer documents than readers all pack the same samples, and take turns. Their layout is
described by their counts of samples, which means nothing for single documents. So such a source stays divided that way.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from monarch_titan.data.reading.dealers import SampleTurns
from monarch_titan.data.selection.manifest import Layout
from monarch_titan.stored.document_cursor import DocumentCursor

FIELDS = tuple(field.name for field in dataclasses.fields(DocumentCursor))
# Indices into a row of a layout, which has a cursor's fields and then the count of samples.
EPOCH = FIELDS.index("epoch")
DOCUMENT = FIELDS.index("document")
TOKEN = FIELDS.index("token")
SAMPLES = len(FIELDS)


def layout_of(states: Sequence[Mapping[str, Any]]) -> Layout:
    """Return the layout of a source, given its state in each reader, which may be empty."""
    return [[state.get(name, 0) for name in (*FIELDS, "samples")] for state in states]


class EarlierReaders:
    """The layouts of one source, oldest first.

    Args:
        count: returns the number of the source's documents, up to a limit.
    """

    def __init__(self, layouts: Sequence[Layout], count: Callable[[int], int]) -> None:
        self._by_document = list(itertools.takewhile(lambda layout: count(len(layout)) == len(layout), layouts))
        self.by_sample = layouts[len(self._by_document) :]
        """The layouts whose readers took turns with the samples."""
        self.last_epoch = max((row[EPOCH] for layout in self._by_document for row in layout), default=-1)

    def start(self, shard: int, num_shards: int) -> tuple[DocumentCursor, int]:
        """Return a cursor before which all of a shard's documents are read, and the number of samples before it."""
        row = max((min(layout, key=_samples) for layout in self.by_sample), key=_samples, default=None)
        if row is not None and row[SAMPLES]:
            return _cursor(row), row[SAMPLES]
        # Only readers with the same remainder had documents of this shard.
        steps = ((layout, math.gcd(len(layout), num_shards)) for layout in self._by_document)
        rows = (min(layout[shard % step :: step]) for layout, step in steps)
        return dataclasses.replace(_cursor(max(rows, default=[0] * SAMPLES)), token=0), 0

    def tokens_used(self, cursor: DocumentCursor) -> int | None:
        """Return how many tokens of the cursor's document were used as input, or None if all were."""
        used = 0
        for layout in self._by_document:
            row = layout[cursor.document % len(layout)]
            if (row[EPOCH], row[DOCUMENT]) > (cursor.epoch, cursor.document):
                return None
            if (row[EPOCH], row[DOCUMENT]) == (cursor.epoch, cursor.document):
                used = max(used, row[TOKEN])
        return used

    def turns(self) -> SampleTurns:
        return SampleTurns([list(map(_samples, layout)) for layout in self.by_sample])


def _samples(row: Sequence[int]) -> int:
    return row[SAMPLES]


def _cursor(row: Sequence[int]) -> DocumentCursor:
    return DocumentCursor(**dict(zip(FIELDS, row, strict=False)))
