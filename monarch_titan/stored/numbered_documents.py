"""The order of a source that was begun before monarch-titan 0.8.0: document i of an epoch goes to reader ``i % n``.

Epoch 0 follows the order of the listed files. Later epochs shuffle the files, the blocks of each file unless it is a
stream, and the documents of each block, seeded only by the epoch. Files that a later start has added follow the earlier
ones in every epoch. Each reader has to count all documents.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from monarch_titan.data.documents import Document, DocumentBlock
from monarch_titan.data.positions import Lane
from monarch_titan.data.reading.dealers import SampleTurns
from monarch_titan.data.reading.span_reader import DocumentChunk, hashed
from monarch_titan.data.reading.text_files import Corpus, shuffled
from monarch_titan.data.selection.manifest import Layout
from monarch_titan.stored.document_cursor import DocumentCursor, shard_rows
from monarch_titan.stored.earlier_readers import EarlierReaders
from monarch_titan.stored.indexed_corpus import IndexedCorpus


class NumberedDocuments:
    """The ``DocumentDealer`` of such a source."""

    def __init__(self, corpus: Corpus | IndexedCorpus, layouts: Sequence[Layout] = ()) -> None:
        self.corpus = corpus
        self.layouts = layouts
        self.cursor = DocumentCursor()
        self._order = _FileOrder(corpus) if isinstance(corpus, Corpus) else corpus
        self._earlier = EarlierReaders((), self._order.count)
        self._shard = 0, 1

    @property
    def is_at_end(self) -> bool:
        return self._order.is_at_end(self.cursor)

    @property
    def is_rest_of_epoch(self) -> bool:
        return self.cursor.epoch <= self._earlier.last_epoch

    @property
    def addition(self) -> int:
        return self.corpus.addition_of(self.cursor.file) if isinstance(self.corpus, Corpus) else 0

    @property
    def where(self) -> str:
        return f"document {self.cursor.document} of {self.corpus.options.option}"

    def begin(self, reader: int, readers: int) -> tuple[SampleTurns | None, int]:
        earlier = self._earlier = EarlierReaders(self.layouts, self._order.count)
        takes_turns = bool(earlier.by_sample) or self._order.count(readers) < readers
        self._shard = (0, 1) if takes_turns else (reader, readers)
        skipped = 0
        if self.cursor == DocumentCursor():
            self.cursor, skipped = earlier.start(*self._shard)
        return earlier.turns() if takes_turns else None, skipped

    def lanes(self) -> Iterator[Lane]:
        return Lane(chunks=self._chunks()).alone()

    def _chunks(self) -> Iterator[tuple[int, DocumentChunk]]:
        cursor = self.cursor
        for key, document in self._order.read(cursor, *self._shard):
            if (used := self._earlier.tokens_used(cursor)) is not None:
                cursor.token = max(used, cursor.token)
                yield cursor.document, DocumentChunk(key, document)

    def next_epoch(self) -> None:
        self.cursor = DocumentCursor(epoch=self.cursor.epoch + 1)

    def state_dict(self) -> dict[str, Any]:
        key = "documents" if isinstance(self.corpus, IndexedCorpus) else "files"
        return dataclasses.asdict(self.cursor) | {key: self.corpus.fingerprint}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:
            self.corpus.resume_from(state.get("documents", state.get("files")))
        self.cursor = DocumentCursor.of(state)

    def stretches(self, first: Sequence[Mapping[str, Any]], last: Sequence[Mapping[str, Any]]) -> list[str]:
        start, end = (list(map(DocumentCursor.of, states)) for states in (first, last))
        return [self._order.stretch(min(start), max(end))] if start != end else []


class _FileOrder:
    """The documents of a corpus, with the methods of ``IndexedCorpus``."""

    def __init__(self, corpus: Corpus) -> None:
        self._corpus = corpus
        self.count = corpus.count

    def read(self, cursor: DocumentCursor, shard: int, num_shards: int) -> Iterator[tuple[int, Document]]:
        for name, block in self._blocks(cursor):
            for row in shard_rows(cursor, block.documents, shard, num_shards):
                yield hashed(f"{name} {row}"), block.read(row)

    def is_at_end(self, cursor: DocumentCursor) -> bool:
        return cursor.file == len(self._corpus.files)

    def stretch(self, first: DocumentCursor, last: DocumentCursor) -> str:
        path, start = self._place(first)
        last_path, end = self._place(last)
        return f"{path} {start} to {end}" if path == last_path else f"{path} {start} to {last_path} {end}"

    def _place(self, cursor: DocumentCursor) -> tuple[str, str]:
        *_, number = itertools.islice(self._files(cursor.epoch), cursor.file + 1)
        file = self._corpus.files[number]
        if self.is_at_end(cursor):
            return file.path, "end"
        if file.is_whole_text:
            return file.path, f"token {cursor.token}"
        if file.format == "jsonl" and not (cursor.epoch or file.start):  # blank lines of the block are not counted
            return file.path, f"line {cursor.line + cursor.document - cursor.first + 1}"
        return file.path, f"document {cursor.document} of epoch {cursor.epoch}"

    def _files(self, epoch: int) -> Iterator[int]:
        groups = itertools.pairwise([0, *self._corpus.counts])
        return (first + index for first, end in groups for index in shuffled(end - first, epoch or None))

    def _blocks(self, cursor: DocumentCursor) -> Iterator[tuple[str, DocumentBlock]]:
        """Yield the remaining blocks of the cursor's epoch, each with a unique name, moving the cursor to each."""
        epoch = cursor.epoch
        for number in itertools.islice(self._files(epoch), cursor.file, None):
            listed = self._corpus.files[number]
            file = self._corpus.open(listed)
            seed = f"{epoch} file {number}" if epoch else None
            order = itertools.count() if file.blocks is None else shuffled(file.blocks, seed)
            for index in itertools.islice(order, cursor.block, None):
                if (block := file.block(index, None if epoch else cursor.line)) is None:
                    break
                yield f"{listed.path} {listed.start + index}", block
                cursor.block += 1
                cursor.first += block.documents
                cursor.line += block.lines
            cursor.file += 1
            cursor.block = 0
            cursor.line = 0
