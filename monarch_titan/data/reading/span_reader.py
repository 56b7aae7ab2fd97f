"""Reads the chunks of a span, and as little else of its file as possible.

In a file in which one can seek, a part's anchor is its middle. A stream has no known length, so its anchors follow from
the numbers of its rows and parts, and are spread evenly over any stretch of it.

Later epochs shuffle the blocks of a file unless it is a stream, and the rows of each block. The chunks of a document
keep their order.
"""

from __future__ import annotations

import bisect
import functools
import hashlib
import itertools
import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from monarch_titan.data.decompression import TextContent
from monarch_titan.data.documents import CHUNK, Document, DocumentBlock, DocumentChunks, FileChunks, TextChunk
from monarch_titan.data.formats.long_text import LongText
from monarch_titan.data.positions import NOT_BEGUN, ChunkPlace, FileSpan, ReaderCursor
from monarch_titan.data.reading.long_documents import chunks_of
from monarch_titan.data.reading.text_files import Corpus, shuffled

# The fractional parts of the two constants, in units of 2 ** -64.
GOLDEN_RATIO = 0x9E3779B97F4A7C15
SQRT_2 = 0x6A09E667F3BCC909


def evenly_spread(first: int, second: int) -> float:
    """Return a point from 0 to 1. Those of any stretch of either number are spread evenly."""
    return (first * GOLDEN_RATIO + second * SQRT_2) % 2**64 / 2**64


def hashed(text: str) -> int:
    """Return a non-negative number of 56 bits."""
    return int.from_bytes(hashlib.blake2b(text.encode(errors="replace"), digest_size=7).digest())


class DocumentChunk(NamedTuple):
    """A document, or a stretch of one."""

    key: int
    """A non-negative number of 56 bits, the same in all epochs."""
    content: Document | TextChunk
    continues: bool = False
    """Whether the reader's chunk before it is the one before it in its document."""


class _Row(NamedTuple):
    number: int
    """In its file, if that is a stream."""
    place: tuple[float, float] | None
    """Its beginning and end in its file, unless that is a stream."""

    def anchor(self, part: int = 0, middle: float = 0.5) -> float:
        if self.place is None:
            return evenly_spread(self.number, part)
        start, end = self.place
        return start + (end - start) * middle


class SpanReader:
    """Moves a cursor through one span. It may be within the span already."""

    def __init__(self, corpus: Corpus, span: FileSpan, cursor: ReaderCursor) -> None:
        self._corpus = corpus
        self._file = corpus.files[span.file]
        self._span = span
        self._cursor = cursor
        self._begun = span.place if cursor.place == NOT_BEGUN else cursor.place
        self._low = max((cut.low for cut in span.cuts), default=-1.0)
        self._high = min((cut.high for cut in span.cuts), default=2.0)

    def __iter__(self) -> Iterator[DocumentChunk]:
        if self._file.format == "text" and not self._file.compressed and self._file.size < 2 * CHUNK:
            return self._of_rows() if self._admits(_Row(0, (0.0, 1.0))) else iter(())  # without opening it
        chunks = self._corpus.open_as_one_document(self._file)
        return self._of_rows() if chunks is None else self._of_one_document(chunks)

    def _of_one_document(self, chunks: FileChunks) -> Iterator[DocumentChunk]:
        stream = chunks.content if isinstance(chunks, LongText) and chunks.content.size is None else None
        count = 0 if stream else chunks.count(0, sys.maxsize)
        row = _Row(0, None if stream else (0.0, 1.0))
        for index, continues in self._own_chunks(chunks, row, self._begun.chunk, may_cut=True):
            content = chunks.read(index)
            self._move(ChunkPlace(block=0, chunk=index), chunks.where(index))
            self._note_progress(low=0.0 if stream else index / count, done=self._done_of(stream))
            yield DocumentChunk(hashed(f"{self._file.path} {self._file.start} {index}"), content, continues)
        if stream is not None and stream.lost:
            self._corpus.note_lost(self._span.file, stream.lost)

    def _done_of(self, stream: TextContent | None) -> float:
        return 0.0 if stream is None else stream.used / self._file.size

    def _of_rows(self) -> Iterator[DocumentChunk]:
        file = self._corpus.open(self._file)
        begun = self._begun
        epoch = self._cursor.epoch
        is_stream = file.blocks is None
        order = () if is_stream else self._in_order(file.blocks_between(max(0.0, self._low), min(1.0, self._high)))
        rows = begun.rows
        lines = begun.lines
        expected = max(0, begun.block)
        for passed, index in enumerate(itertools.count(expected) if is_stream else order):
            if begun != NOT_BEGUN and not is_stream and self._rank_of(index) < self._rank_of(begun.block):
                continue
            lines = lines if index == expected else None if index else 0
            if (block := file.block(index, lines)) is None:
                break
            for rank, chunk, low in self._of_block(block, ChunkPlace(index, rows, lines), is_stream=is_stream):
                if is_stream:
                    self._note_progress(done=block.place[0])
                elif epoch:
                    self._note_progress(done=(passed + rank / block.documents) / len(order))
                else:
                    self._note_progress(low=low)
                yield chunk
            expected = index + 1
            rows += block.documents if is_stream else 0
            lines = None if lines is None else lines + block.lines
        if file.lost:
            self._corpus.note_lost(self._span.file, file.lost)

    def _rank_of(self, block: int) -> int:
        epoch = self._cursor.epoch
        return hashed(f"{epoch} {self._span.file} {block}") if epoch else block

    def _in_order(self, blocks: range) -> list[int] | range:
        return sorted(blocks, key=self._rank_of) if self._cursor.epoch else blocks

    def _of_block(
        self, block: DocumentBlock, first: ChunkPlace, *, is_stream: bool
    ) -> Iterator[tuple[int, DocumentChunk, float]]:
        """Yield the span's chunks in a block, each with the rank of its row and with its beginning in the file."""
        epoch = self._cursor.epoch
        begun = self._begun if self._begun.block == first.block else NOT_BEGUN
        sizes = block.document_sizes()
        ends = list(itertools.accumulate((size + 1 for size in sizes), initial=0))
        start, end = block.place
        order = shuffled(block.documents, f"{epoch} {self._span.file} {first.block}" if epoch else None)
        for rank in range(begun.row, block.documents):
            number = order[rank]
            low, high = (start + (end - start) * each / ends[-1] for each in ends[number : number + 2])
            row = _Row(first.rows + number, None if is_stream else (low, high))
            may_cut = sizes[number] >= 2 * CHUNK
            is_near = is_stream or (low <= self._high and high >= self._low)
            if not (is_near if may_cut else self._admits(row)):
                continue
            chunks = chunks_of(block.read(number))
            count = chunks.count(0, sys.maxsize)
            where = block.where(number)
            for index, continues in self._own_chunks(chunks, row, begun.chunk * (rank == begun.row), may_cut=may_cut):
                self._move(first._replace(row=rank, chunk=index), where)
                key = hashed(f"{self._file.path} {self._file.start + first.block} {number} {index}")
                yield rank, DocumentChunk(key, chunks.read(index), continues), low + (high - low) * index / count

    def _admits(self, row: _Row) -> bool:
        """Return whether the span has a row that is one part."""
        return not self._span.cuts or self._low <= row.anchor() < self._high

    def _own_chunks(
        self, chunks: DocumentChunks, row: _Row, first: int, *, may_cut: bool
    ) -> Iterator[tuple[int, bool]]:
        """Yield the span's chunks of a document from ``first`` on, and whether each follows the one before."""
        cuts = self._span.cuts if may_cut else ()
        anchors = [functools.partial(_anchor, chunks, row, cut.part) for cut in cuts]
        indices: Iterable[int]
        if row.place is not None:
            everything = range(chunks.count(0, sys.maxsize))
            end = len(everything)
            for cut, anchor in zip(cuts, anchors, strict=True):
                first = max(first, bisect.bisect_left(everything, cut.low, key=anchor))
                end = min(end, bisect.bisect_left(everything, cut.high, key=anchor))
            indices = range(first, end)
        else:
            existing = itertools.takewhile(lambda each: each < chunks.count(each, each + 1), itertools.count(first))
            pairs = list(zip(cuts, anchors, strict=True))
            indices = (each for each in existing if all(cut.low <= anchor(each) < cut.high for cut, anchor in pairs))
        before = None
        for index in indices:
            yield index, before == index - 1
            before = index

    def _move(self, place: ChunkPlace, where: str) -> None:
        cursor = self._cursor
        begun = self._begun
        is_begun = (place.block, place.row, place.chunk) == (begun.block, begun.row, begun.chunk)
        cursor.chunk = place
        cursor.token = begun.token if is_begun else 0
        cursor.file = self._span.file
        cursor.where = where

    def _note_progress(self, *, low: float = 0.0, done: float = 0.0) -> None:
        self._cursor.low = low
        self._cursor.left = min(self._span.left, 1 - done)


def chunks_in_part(part: int, chunk_size: int) -> int:
    return -(-part // chunk_size)


def _anchor(chunks: DocumentChunks, row: _Row, part: int, index: int) -> float:
    """Return the anchor of a chunk. The last part of a document also has the chunks that fill no part."""
    each = chunks_in_part(part, chunks.chunk_size)
    count = chunks.count(index, (index // each + 2) * each if row.place is None else sys.maxsize)
    last = max(1, count // each) - 1
    number = min(index // each, last)
    end = count if number == last else (number + 1) * each
    return row.anchor(number, (number * each + end) / 2 / count)
