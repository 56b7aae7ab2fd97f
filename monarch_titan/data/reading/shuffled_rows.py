"""Reads the chunks of a span of a shuffled source.

The rows of a block are shuffled first, and then laid end to end over the block's place in its file. So a span's part of
a block is a random sample of it, and a reader finds that part without looking at the other rows::

    block in its file    [ a1 a2 a3 a4 b1 b2 b3 b4 ]
    shuffled             [ b2 a3 a1 b4 a4 b1 b3 a2 ]
    spans                [ first     ][ second     ]

A span's blocks come in a random order. A stream must be read in its order, so there as many blocks as fit into the
buffer count as one, which covers the whole file. Positions in checkpoints depend on every rule and number here.
"""

from __future__ import annotations

import bisect
import functools
import itertools
from collections.abc import Iterator
from weakref import WeakValueDictionary

import numpy

from monarch_titan.data.documents import DocumentBlock, FileChunks
from monarch_titan.data.formats.long_text import LongText
from monarch_titan.data.positions import NOT_BEGUN, ChunkPlace, FileSpan, ReaderCursor
from monarch_titan.data.reading.span_reader import DocumentChunk, RowPlace, SpanReader, hashed
from monarch_titan.data.reading.text_files import Corpus

ROW_MEMORY = 128
"""The bytes that a row takes in the buffer, beside its content."""


class _Rows:
    """The rows of consecutive blocks in a random order. Nothing is read for a span that does not touch ``place``."""

    def __init__(self, blocks: list[DocumentBlock], place: tuple[float, float], seed: int, *, is_last: bool) -> None:
        self.blocks = blocks
        self.place = place
        self.is_last = is_last
        self.firsts = list(itertools.accumulate((block.documents for block in blocks), initial=0))
        self._seed = seed

    @functools.cached_property
    def layout(self) -> tuple[numpy.ndarray, numpy.ndarray, numpy.ndarray]:
        """For each rank: the number of its row, its size, and where it begins. The last row's end follows."""
        # Unlike NumPy's newer generators, this one gives the same numbers in every version.
        order = numpy.random.RandomState(self._seed % 2**32).permutation(self.firsts[-1])
        sizes = numpy.fromiter(itertools.chain(*(each.document_sizes() for each in self.blocks)), numpy.int64)[order]
        ends = numpy.concatenate([[0], (sizes + 1).cumsum()])
        start, end = self.place
        return order, sizes, start + (end - start) * (ends / max(1, ends[-1]))


class _File:
    """A file of rows. The lanes of a reader share it, and each of its blocks while any of them is in that."""

    def __init__(self, corpus: Corpus, number: int, seed: str) -> None:
        self._corpus = corpus
        self._number = number
        self._seed = seed
        self.opened = corpus.open(corpus.files[number])
        self._passed = 0
        self._held: WeakValueDictionary[int, _Rows] = WeakValueDictionary()

    def rows(self, index: int, lines: int | None) -> _Rows:
        """Return a block, or a stream's buffer from that block on. ``lines`` are those before it, if they are known."""
        if (rows := self._held.get(index)) is None:
            seed = hashed(f"{self._seed} rows {index}")
            if self.opened.blocks is None:
                blocks, is_last = self._buffer(index, lines or 0)
                rows = _Rows(blocks, (0.0, 1.0), seed, is_last=is_last)
            else:
                block = self.opened.block(index, lines)
                assert block is not None
                rows = _Rows([block], block.place, seed, is_last=False)
            self._held[index] = rows
        return rows

    def _buffer(self, index: int, lines: int) -> tuple[list[DocumentBlock], bool]:
        if index < self._passed:  # another lane is further on
            self.opened = self._corpus.open(self._corpus.files[self._number])
        blocks: list[DocumentBlock] = []
        room = self._corpus.options.rules.buffer
        while room > 0 and (block := self.opened.block(index + len(blocks), lines)) is not None:
            blocks.append(block)
            lines += block.lines
            room -= block.memory + ROW_MEMORY * block.documents
        self._passed = index + len(blocks)
        if room > 0 and self.opened.damage:
            self._corpus.note_damage(self._number)
        return blocks, room > 0


class SharedFiles:
    """The files that the lanes of one reader have open in an epoch."""

    def __init__(self) -> None:
        self.of_rows: WeakValueDictionary[int, _File] = WeakValueDictionary()
        self.documents: WeakValueDictionary[int, FileChunks] = WeakValueDictionary()


class ShuffledSpanReader(SpanReader):
    """Moves the cursor of a lane through one span."""

    def __init__(self, corpus: Corpus, span: FileSpan, cursor: ReaderCursor, shared: SharedFiles) -> None:
        super().__init__(corpus, span, cursor)
        self._shared = shared
        self._seed = f"{corpus.options.rules.seed} {cursor.epoch} {span.file}"

    def _as_one_document(self) -> FileChunks | None:
        number = self._span.file
        if number in self._shared.of_rows:
            return None
        if (chunks := self._shared.documents.get(number) or super()._as_one_document()) is None:
            return None
        if isinstance(chunks, LongText):
            chunks.content.keep_whole(self._corpus.options.rules.buffer)
            if chunks.content.size is None:
                return chunks
        return self._shared.documents.setdefault(number, chunks)

    def _of_rows(self) -> Iterator[DocumentChunk]:
        number = self._span.file
        if (file := self._shared.of_rows.get(number)) is None:
            file = self._shared.of_rows[number] = _File(self._corpus, number, self._seed)
        if file.opened.blocks is None:
            yield from self._of_stream(file)
            return
        order = self._in_order(file.opened.blocks_between(max(0.0, self._low), min(1.0, self._high)))
        for passed, index in enumerate(order):
            if self._begun == NOT_BEGUN or self._rank_of(index) >= self._rank_of(self._begun.block):
                place = ChunkPlace(index, lines=None if index else 0)
                done = passed / len(order), (passed + 1) / len(order)
                yield from self._of_shuffled(file.rows(index, place.lines), place, done)

    def _of_stream(self, file: _File) -> Iterator[DocumentChunk]:
        place = ChunkPlace(max(0, self._begun.block), lines=self._begun.lines)
        while (rows := file.rows(place.block, place.lines)).blocks:
            done = rows.blocks[0].place[0] if place.block else 0.0, 1.0 if rows.is_last else rows.blocks[-1].place[1]
            yield from self._of_shuffled(rows, place, done)
            if rows.is_last:
                return
            lines = (place.lines or 0) + sum(block.lines for block in rows.blocks)
            place = ChunkPlace(place.block + len(rows.blocks), lines=lines)
            del rows  # before the next buffer is filled

    def _of_shuffled(self, rows: _Rows, first: ChunkPlace, done: tuple[float, float]) -> Iterator[DocumentChunk]:
        """Yield the span's chunks among some rows. ``done`` is the span's share that is read before and after them."""
        start, end = rows.place
        if end < self._low or start > self._high:
            return
        order, sizes, ends = rows.layout
        lowest, highest = ends.searchsorted([self._low, self._high]).tolist()
        ranks = range(max(0, lowest - 1), min(len(order), highest + 1))
        is_stream = self._shared.of_rows[self._span.file].opened.blocks is None
        # If these are all of the span's rows, its unread ones are a stretch of it, which later readers divide evenly.
        is_all = done == (0.0, 1.0) if is_stream else start <= self._span.low and end >= self._span.high
        for rank in range(max(ranks.start, self._begun.row * (self._begun.block == first.block)), ranks.stop):
            low, high = ends[rank : rank + 2].tolist()
            if not self._may_have(row := RowPlace(0, (low, high)), size := int(sizes[rank])):
                continue
            block = bisect.bisect_right(rows.firsts, number := int(order[rank])) - 1
            found = rows.blocks[block], first.block + block, number - rows.firsts[block]
            for chunk, share in self._of_row(*found, row, size, ChunkPlace(*first[:3], rank)):
                if is_all:
                    self._note_progress(low=low + (high - low) * share)
                else:
                    self._note_progress(done=done[0] + (done[1] - done[0]) * (rank - ranks.start) / len(ranks))
                yield chunk
