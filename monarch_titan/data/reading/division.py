"""Divides the data of a source among its readers, from the sizes of its files alone.

The files of an epoch are laid end to end, and cut into *pieces* of equal size, as many for each reader. A piece has a
*span* of each file that it touches. ``data.reading.span_reader`` decides which documents belong to a span::

    files     [ a.jsonl          ][ b.txt ][ c.jsonl.gz       ]
    pieces    [ reader 0  ][ reader 1  ][ reader 0 ][ reader 1 ]

That keeps the order of the listed files. ``data.reading.lanes`` deals the pieces of a shuffled source. One that was
begun before version 0.9.0 shuffles the files and the pieces of its later epochs. Files that a later start has added
follow the earlier ones in every epoch, so they move no position.

A run that resumes with other readers lays the unread spans end to end in the same way. Positions in checkpoints depend
on every rule and number in this module.
"""

from __future__ import annotations

import bisect
import itertools
import random
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from monarch_titan.data.file_ranges import FileRange, is_stream, weight_of
from monarch_titan.data.positions import NOT_BEGUN, FileSpan, ReaderCursor, SourceDivision, SpanCut
from monarch_titan.data.reading.text_files import Corpus, shuffled

MOST_ROUNDS = 32
"""Pieces of a reader in an epoch. With more of them, the readers together follow the files' order more closely."""

SMALLEST_PIECE = 2**22
PARTS_IN_PIECE = 16
FILES_IN_PIECE = 4
"""A reader gets a further piece only if that has so many bytes, parts, and files that are read in bulk."""

SLIVER = 8
"""No reader decompresses a file for less than an eighth of it, or of its piece."""


class DealtShare(NamedTuple):
    """A reader's share of a span."""

    line: int
    number: int
    """These two identify the whole span."""
    start: int
    """The weight of the whole span before this share."""
    span: FileSpan


def _is_read_in_bulk(file: FileRange) -> bool:
    """Return whether each reader of a file may have to read all of it. One row group may be a whole file."""
    return is_stream(file) or file.format == "parquet"


class EpochShares:
    """The spans of one epoch of a source, and the reader of each share."""

    def __init__(self, corpus: Corpus, division: SourceDivision, epoch: int, readers: int) -> None:
        self._files = corpus.files
        self._part = division.part
        self._epoch = epoch
        self._readers = readers
        self._weights = list(map(weight_of, corpus.files, corpus.sizes))
        groups = [range(first, end) for first, end in itertools.pairwise([0, *corpus.counts])]
        self._lines: list[list[FileSpan]] = []
        if epoch < division.epoch:
            self._lines.append(division.unread.get(epoch, []))
            # Added files are not repeated in each epoch of which a rest is left.
            groups = [each for each in groups if each.start >= division.files and epoch == division.epoch - 1]
        self._is_mixed = bool(epoch) and not corpus.options.rules.order
        seed = epoch if self._is_mixed else None
        self._lines += [[FileSpan(group[index]) for index in shuffled(len(group), seed)] for group in groups]
        self._ends = [list(itertools.accumulate(map(self._weight, line), initial=0)) for line in self._lines]
        self._pieces = [self._count_pieces(line, ends[-1]) for line, ends in zip(self._lines, self._ends, strict=True)]
        """Those of one reader in each line."""

    def _weight(self, span: FileSpan) -> int:
        return max(1, round(self._weights[span.file] * (span.high - span.low) * span.left))

    def _count_pieces(self, line: list[FileSpan], total: int) -> int:
        whole = [self._weights[span.file] for span in line if _is_read_in_bulk(self._files[span.file])]
        smallest = max(SMALLEST_PIECE, PARTS_IN_PIECE * self._part, FILES_IN_PIECE * sum(whole) // max(1, len(whole)))
        return min(MOST_ROUNDS, max(1, total // self._readers // smallest))

    def of(self, reader: int) -> Iterator[DealtShare]:
        """Yield the shares of a reader in its order."""
        # A reader whose piece has no document in one epoch has another piece in the next.
        turn = (reader + (random.Random(self._epoch).randrange(self._readers) if self._epoch else 0)) % self._readers
        for line, rounds in enumerate(self._pieces):
            for each in shuffled(rounds, f"{self._epoch} rounds" if self._is_mixed else None):
                yield from self._shares(line, each * self._readers + turn)

    def _edge(self, line: int, piece: int) -> int:
        """Return the weight of a line before a piece."""
        ends = self._ends[line]
        pieces = self._pieces[line] * self._readers
        edge = ends[-1] * piece // pieces
        index = bisect.bisect_right(ends, edge) - 1
        if edge == ends[-1] or not is_stream(self._files[self._lines[line][index].file]):
            return edge
        sliver = min(ends[index + 1] - ends[index], ends[-1] // pieces) // SLIVER
        return next((each for each in ends[index : index + 2] if abs(each - edge) < sliver), edge)

    def _shares(self, line: int, piece: int) -> Iterator[DealtShare]:
        ends = self._ends[line]
        start = self._edge(line, piece)
        end = self._edge(line, piece + 1)
        for index in range(bisect.bisect_right(ends, start) - 1, bisect.bisect_left(ends, end)) if start < end else ():
            first = max(0, start - ends[index])
            yield DealtShare(line, index, first, self._share(self._lines[line][index], first, end - ends[index]))

    def _share(self, span: FileSpan, start: int, end: int) -> FileSpan:
        """Return the share of a span between two weights."""
        weight = self._weight(span)
        if not start and end >= weight:
            return span
        low, high = (span.low + (span.high - span.low) * min(each, weight) / weight for each in (start, end))
        cuts = {cut.part: cut for cut in span.cuts}
        cut = cuts.get(self._part, SpanCut(self._part))
        # The ends of the span stay as they were cut, maybe for parts of another size.
        cuts[self._part] = SpanCut(
            self._part, max(cut.low, low) if start else cut.low, min(cut.high, high) if end < weight else cut.high
        )
        return span._replace(low=low, high=high, cuts=tuple(cuts.values()))

    def _rest(self, reader: int, state: Mapping[str, Any]) -> list[DealtShare]:
        return shares_after(ReaderCursor.of(state), self.of(reader))

    def unread(self, states: Mapping[int, Mapping[str, Any]]) -> list[FileSpan]:
        """Return what is left, given the state of each reader that has not gone on to a later epoch."""
        shares = []
        for reader, state in states.items():
            shares += self._rest(reader, state if state["epoch"] == self._epoch else {})
        spans: list[FileSpan] = []
        for _, of_one_span in itertools.groupby(sorted(shares), key=lambda each: (each.line, each.number)):
            first, *others = (each.span for each in of_one_span)
            spans.append(first)
            for span in others:
                spans[-1:] = _joined(spans[-1], span)
        return spans


def shares_after(cursor: ReaderCursor, shares: Iterable[DealtShare]) -> list[DealtShare]:
    """Return the part of some shares that a cursor has not passed."""
    rest = list(itertools.islice(shares, cursor.span, None))
    if cursor.place != NOT_BEGUN:
        rest[0] = rest[0]._replace(span=cursor.rest_of(rest[0].span))
    return rest


def _joined(first: FileSpan, second: FileSpan) -> list[FileSpan]:
    """Return two shares of one span as one, if they are neighbors and equally far."""
    if (first.high, first.left, first.place) != (second.low, second.left, second.place):
        return [first, second]
    highs = {cut.part: cut.high for cut in second.cuts}
    return [first._replace(high=second.high, cuts=tuple(cut._replace(high=highs[cut.part]) for cut in first.cuts))]
