"""Reads the chunks of a span, and as little else of its file as possible.

In a file in which one can seek, a part's anchor is its middle. A stream has no known length, so its anchors follow from
the numbers of its rows and parts, and are spread evenly over any stretch of it.

The chunks of a document keep their order. The later epochs of a source that was begun before version 0.9.0 shuffle the
blocks of a file unless it is a stream, and the rows of each block. ``data.reading.shuffled_rows`` reads newer ones.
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
from monarch_titan.data.file_ranges import weight_of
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
    weight: float = 0.0
    """Its part of its file's ``weight_of``."""
    is_whole: bool = True


class RowPlace(NamedTuple):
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
        self._weight = weight_of(self._file, corpus.sizes[span.file])
        self._seed = "" if corpus.options.rules.order or not cursor.epoch else f"{cursor.epoch} {span.file}"
        """That of the order of the blocks and rows, if they are shuffled."""

    def __iter__(self) -> Iterator[DocumentChunk]:
        if self._file.format == "text" and not self._file.compressed and self._file.size < 2 * CHUNK:
            return self._of_rows() if self._admits(RowPlace(0, (0.0, 1.0))) else iter(())  # without opening it
        chunks = self._as_one_document()
        return self._of_rows() if chunks is None else self._of_one_document(chunks)

    def _as_one_document(self) -> FileChunks | None:
        return self._corpus.open_as_one_document(self._file)

    def _of_one_document(self, chunks: FileChunks) -> Iterator[DocumentChunk]:
        stream = chunks.content if isinstance(chunks, LongText) and chunks.content.size is None else None
        count = 0 if stream else chunks.count(0, sys.maxsize)
        row = RowPlace(0, None if stream else (0.0, 1.0))
        for index, continues in self._own_chunks(chunks, row, self._begun.chunk, may_cut=True):
            content = chunks.read(index)
            self._move(ChunkPlace(block=0, chunk=index), chunks.where(index))
            self._note_progress(low=0.0 if stream else index / count, done=self._done_of(stream))
            key = hashed(f"{self._file.path} {self._file.start} {index}")
            yield DocumentChunk(key, content, continues, CHUNK if stream else self._weight / count, count == 1)
        if stream is not None and stream.damage:
            self._corpus.note_damage(self._span.file)

    def _done_of(self, stream: TextContent | None) -> float:
        return 0.0 if stream is None else stream.used / self._file.size

    def _of_rows(self) -> Iterator[DocumentChunk]:
        file = self._corpus.open(self._file)
        begun = self._begun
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
                elif self._seed:
                    self._note_progress(done=(passed + rank / block.documents) / len(order))
                else:
                    self._note_progress(low=low)
                yield chunk
            expected = index + 1
            rows += block.documents if is_stream else 0
            lines = None if lines is None else lines + block.lines
        if file.damage:
            self._corpus.note_damage(self._span.file)

    def _rank_of(self, block: int) -> int:
        return hashed(f"{self._seed} {block}") if self._seed else block

    def _in_order(self, blocks: range) -> list[int] | range:
        return sorted(blocks, key=self._rank_of) if self._seed else blocks

    def _of_block(
        self, block: DocumentBlock, first: ChunkPlace, *, is_stream: bool
    ) -> Iterator[tuple[int, DocumentChunk, float]]:
        """Yield the span's chunks in a block, each with the rank of its row and with its beginning in the file."""
        sizes = block.document_sizes()
        ends = list(itertools.accumulate((size + 1 for size in sizes), initial=0))
        start, end = block.place
        order = shuffled(block.documents, f"{self._seed} {first.block}" if self._seed else None)
        for rank in range(self._begun.row if self._begun.block == first.block else 0, block.documents):
            number = order[rank]
            low, high = (start + (end - start) * each / ends[-1] for each in ends[number : number + 2])
            row = RowPlace(first.rows + number, None if is_stream else (low, high))
            if self._may_have(row, sizes[number]):
                place = first._replace(row=rank)
                for chunk, share in self._of_row(block, first.block, number, row, sizes[number], place):
                    yield rank, chunk, low + (high - low) * share

    def _may_have(self, row: RowPlace, size: int) -> bool:
        """Return whether the span may have a chunk of a row, without reading that."""
        if size < 2 * CHUNK:
            return self._admits(row)
        return row.place is None or (row.place[0] <= self._high and row.place[1] >= self._low)

    def _of_row(
        self, block: DocumentBlock, index: int, number: int, row: RowPlace, size: int, place: ChunkPlace
    ) -> Iterator[tuple[DocumentChunk, float]]:
        """Yield the span's chunks of the row ``number`` in the block ``index``, each with the row's share before it."""
        begun = self._begun
        first = begun.chunk if (begun.block, begun.row) == (place.block, place.row) else 0
        chunks = chunks_of(block.read(number))
        count = chunks.count(0, sys.maxsize)
        where = block.where(number)
        low, high = row.place or (0.0, 0.0)
        weight = self._weight * (high - low) / count
        may_cut = size >= 2 * CHUNK
        own = self._own_chunks(chunks, row, first, may_cut=may_cut) if may_cut or count > 1 else [(0, False)]
        for each, continues in own:
            self._move(ChunkPlace(*place[:4], each), where)
            key = hashed(f"{self._file.path} {self._file.start + index} {number} {each}")
            yield DocumentChunk(key, chunks.read(each), continues, weight, count == 1), each / count

    def _admits(self, row: RowPlace) -> bool:
        """Return whether the span has a row that is one part."""
        return not self._span.cuts or self._low <= row.anchor() < self._high

    def _own_chunks(
        self, chunks: DocumentChunks, row: RowPlace, first: int, *, may_cut: bool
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


def _anchor(chunks: DocumentChunks, row: RowPlace, part: int, index: int) -> float:
    """Return the anchor of a chunk. The last part of a document also has the chunks that fill no part."""
    each = chunks_in_part(part, chunks.chunk_size)
    count = chunks.count(index, (index // each + 2) * each if row.place is None else sys.maxsize)
    last = max(1, count // each) - 1
    number = min(index // each, last)
    end = count if number == last else (number + 1) * each
    return row.anchor(number, (number * each + end) / 2 / count)
