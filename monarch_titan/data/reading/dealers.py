"""Gives each reader of a source its documents.

A source with fewer parts than readers would leave some without data. There, every reader packs all documents, and the
readers *take turns* with the samples.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from monarch_titan.data.documents import CHUNK, TO_CHANGE_DATA, ReadOptions, blocks_of
from monarch_titan.data.file_ranges import weight_of
from monarch_titan.data.positions import FileSpan, Lane, ReaderCursor, SourceDivision, part_size
from monarch_titan.data.reading.division import EpochShares
from monarch_titan.data.reading.span_reader import DocumentChunk, SpanReader, chunks_in_part
from monarch_titan.data.reading.text_files import Corpus

ENOUGH_BYTES = 2**20
"""With so many bytes for each reader, and two parts' worth, nothing is counted."""

ENOUGH_PARTS = 256
"""From so many parts on, their number in the whole source is estimated."""


class SourceFiles(Protocol):
    """The files of a source."""

    options: ReadOptions
    path: str | None

    @property
    def fingerprint(self) -> str | int: ...

    @property
    def has_grown(self) -> bool: ...


class DealerPosition(Protocol):
    epoch: int
    token: int


class SampleTurns(NamedTuple):
    """The samples of a source whose readers take turns."""

    earlier: Sequence[Sequence[int]] = ()
    """For each set of earlier readers, the samples that each of them has packed."""

    def was_read(self, sample: int) -> bool:
        """Return whether an earlier reader has had a sample, counted from 0."""
        return any(sample < counts[sample % len(counts)] for counts in self.earlier)


class DocumentDealer(Protocol):
    """The order of one reader's documents, and its position in them."""

    @property
    def corpus(self) -> SourceFiles: ...

    @property
    def cursor(self) -> DealerPosition: ...

    @property
    def is_at_end(self) -> bool:
        """Whether ``lanes`` has finished the cursor's epoch."""

    @property
    def is_rest_of_epoch(self) -> bool:
        """Whether earlier readers have begun the cursor's epoch."""

    @property
    def addition(self) -> int:
        """How often files had been added when the cursor's file was listed."""

    @property
    def where(self) -> str:
        """The cursor's document, for messages."""

    def begin(self, reader: int, readers: int) -> tuple[SampleTurns | None, int]:
        """Become one of some readers. Returns their turns, if any, and the samples that this has skipped."""

    def lanes(self) -> Iterator[Lane]:
        """Yield the lane whose turn it is, until all lanes of the cursor's epoch are read."""

    def next_epoch(self) -> None: ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume at a position, or at the beginning if it is empty. Raises ConfigError if the data has changed."""

    def stretches(self, first: Sequence[Mapping[str, Any]], last: Sequence[Mapping[str, Any]]) -> list[str]:
        """Name the data between two states of some readers, without opening a file."""


def has_pieces(state: Mapping[str, Any]) -> bool:
    """Return whether a source's saved state is one of ``PieceDealer``."""
    return "span" in state


class PieceDealer:
    """The dealer that ``data.reading.division`` describes."""

    shares = EpochShares

    def __init__(self, corpus: Corpus, seq_len: int, division: SourceDivision | None = None) -> None:
        self.corpus = corpus
        division = division or SourceDivision()
        self._division = replace(division, part=division.part or part_size(seq_len))
        self._reader = 0
        self._readers = 1
        self._takes_turns = False
        self._first_state = {"epoch": min(division.unread, default=max(0, division.epoch - 1))}
        self._restore(self._first_state)

    def _restore(self, state: Mapping[str, Any]) -> None:
        self.cursor = ReaderCursor.of(state)

    @property
    def is_at_end(self) -> bool:
        return self.cursor.ended == len(self.corpus.files)

    @property
    def is_rest_of_epoch(self) -> bool:
        return self.cursor.epoch < self._division.epoch

    @property
    def addition(self) -> int:
        return self.corpus.addition_of(self.cursor.file)

    @property
    def where(self) -> str:
        return f"{self.corpus.files[self.cursor.file].path!r} {self.cursor.where}"

    def begin(self, reader: int, readers: int) -> tuple[SampleTurns | None, int]:
        division = self._division
        self._takes_turns = bool(division.turns) or not _has_parts(self.corpus, division.part, readers)
        if not self._takes_turns:
            self._reader = reader
            self._readers = readers
            return None, 0
        if not (division.start and self.cursor == ReaderCursor.of(self._first_state)):
            return SampleTurns(division.turns), 0
        self._restore(division.start)
        return SampleTurns(division.turns), division.start["samples"]

    def lanes(self) -> Iterator[Lane]:
        return Lane(chunks=self._chunks()).alone()

    def _chunks(self) -> Iterator[tuple[int, DocumentChunk]]:
        cursor = self.cursor
        cursor.ended = 0
        epoch = EpochShares(self.corpus, self._division, cursor.epoch, self._readers)
        for dealt in itertools.islice(epoch.of(self._reader), cursor.span, None):
            for chunk in SpanReader(self.corpus, dealt.span, cursor):
                yield chunk.key, chunk
            cursor.next_span()
        cursor.ended = len(self.corpus.files)

    def next_epoch(self) -> None:
        self._restore({"epoch": self.cursor.epoch + 1})

    def state_dict(self) -> dict[str, Any]:
        own = {"part": self._division.part, "turns": self._takes_turns, "rules": tuple(self.corpus.options.rules)}
        return self.cursor.state_dict() | own | {"files": self.corpus.fingerprint, "bytes": self.corpus.first_bytes}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not state:
            self._restore(self._first_state)
            return
        corpus = self.corpus
        corpus.resume_from(state["files"])
        if state["bytes"] != corpus.first_bytes:  # an edited text would move the pieces. A manifest prevents that
            rule = f"hold the {state['bytes']} bytes of the checkpoint"
            raise corpus.options.error(rule, f"{corpus.first_bytes} ({TO_CHANGE_DATA})")
        self._division = replace(self._division, part=state["part"])  # under torchrun, seq_len may have changed
        self._takes_turns = state["turns"]
        self._restore(state)

    def stretches(self, first: Sequence[Mapping[str, Any]], last: Sequence[Mapping[str, Any]]) -> list[str]:
        pairs = zip(map(ReaderCursor.of, first), map(ReaderCursor.of, last), strict=True)
        return [self._stretch(start, end) for start, end in pairs if start != end]

    def _stretch(self, start: ReaderCursor, end: ReaderCursor) -> str:
        path, last_path = (self.corpus.files[each.file].path for each in (start, end))
        until = "end" if end.ended else end.where
        if path != last_path and start.where:
            until = f"{last_path} {until}"
        return f"{path} {start.where} to {until}" if start.where else f"{last_path} up to {until}"


def _has_parts(corpus: Corpus, part: int, readers: int) -> bool:
    """Return whether the files that the run began with have a part for each reader. Raises ConfigError if none."""
    weights = [weight_of(corpus.files[number], corpus.sizes[number]) for number in range(corpus.counts[0])]
    total = sum(weights)
    if total >= readers * max(ENOUGH_BYTES, 2 * part):
        return True
    found = before = 0
    for number, weight in enumerate(weights):
        for parts, share in _parts_of(corpus, number, part):
            found += parts
            if found >= readers or (found >= ENOUGH_PARTS and found * total >= readers * (before + share * weight)):
                return True
        before += weight
    if not found:
        raise corpus.options.error("hold at least one document", repr(corpus.path))
    return False


def _parts_of(corpus: Corpus, number: int, part: int) -> Iterator[tuple[int, float]]:
    """Yield the parts in each block of a file, and the most that the blocks so far may be of the file."""
    file = corpus.files[number]
    size = chunks_in_part(part, CHUNK) * CHUNK
    if file.format == "text":
        yield max(1, weight_of(file, corpus.sizes[number]) // size), 1.0
    elif (chunks := corpus.open_as_one_document(file)) is not None:
        yield max(1, chunks.count(0, sys.maxsize) // chunks_in_part(part, chunks.chunk_size)), 1.0
    else:
        opened = corpus.open(file)
        for block in blocks_of(opened):
            yield (
                sum(max(1, each // size) for each in block.document_sizes()),
                1.0 if opened.blocks is None else block.place[1],
            )


def redivided(
    dealer: PieceDealer, division: SourceDivision, states: Sequence[Mapping[str, Any]], seq_len: int
) -> SourceDivision:
    """Return what is left for other readers, given a new dealer and the state of each present one, or none."""
    corpus = dealer.corpus
    part = part_size(seq_len)
    division = replace(division, reshardings=division.reshardings + 1)
    if not (begun := [state for state in states if state]):
        return division if division.turns else replace(division, part=part)
    division = replace(division, part=begun[0]["part"])
    if division.turns or any(state["turns"] for state in begun):
        turns = SampleTurns([*division.turns, [state.get("samples", 0) for state in states]])
        gap = next(each for each in itertools.count(division.start.get("samples", 0)) if not turns.was_read(each))
        before_gap = (state for state in (division.start, *begun) if state.get("samples", 0) <= gap)
        start = max(before_gap, key=lambda state: state.get("samples", 0))
        # Samples of another length cannot fill the gaps, so the few samples between those are read again.
        if part == division.part and start.get("samples", 0) < max(map(max, turns.earlier)):
            return replace(division, turns=turns.earlier, start=dict(start))
        states = [start]
    states = [state or {"epoch": dealer.cursor.epoch} for state in states]
    epochs = [state["epoch"] for state in states]
    end = max(division.epoch, max(epochs) + 1)
    unread: dict[int, list[FileSpan]] = {}
    for epoch in range(min(epochs), end):
        behind = {reader: state for reader, state in enumerate(states) if state["epoch"] <= epoch}
        if spans := dealer.shares(corpus, division, epoch, len(states)).unread(behind):
            unread[epoch] = spans
    return SourceDivision(
        part=part, reshardings=division.reshardings, epoch=end, unread=unread, files=len(corpus.files)
    )
