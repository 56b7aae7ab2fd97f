"""Deals a shuffled source. Each reader is at several places of it at once, and mixes their documents.

The files stay in their listed order, and are cut into equal *strata*. A reader has one *lane* in each of them, so any
stretch of its documents has about the mix of the whole source, however that is sorted::

    files     [ books                 ][ code                  ][ news                  ]
    strata    [ lane 0         ][ lane 1          ][ lane 2          ][ lane 3          ]
    pieces    [ r1 ][ r0 ] ...  [ r0 ][ r1 ] ...                                r0, r1: the readers

A lane reads its pieces, and the files of each piece, in a random order. The next document, or the next sample of a long
one, comes from the lane that is least far. So the state is one cursor for each lane, and a resume replays nothing.
Positions in checkpoints depend on every rule and number here.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from monarch_titan.data.documents import CHUNK
from monarch_titan.data.file_ranges import is_stream
from monarch_titan.data.positions import FileSpan, Lane, ReaderCursor, SourceDivision
from monarch_titan.data.reading.dealers import PieceDealer
from monarch_titan.data.reading.division import DealtShare, EpochShares, shares_after
from monarch_titan.data.reading.shuffled_rows import SharedFiles, ShuffledSpanReader
from monarch_titan.data.reading.span_reader import DocumentChunk, evenly_spread, hashed
from monarch_titan.data.reading.text_files import Corpus, shuffled

MOST_LANES = 32
FEWEST_LANES = 4
ALL_LANES = 1024
"""Many readers are at many places anyway, and each lane costs a read at every restart. So they have fewer each."""

ALL_PIECES = 4096
"""With more lanes than this, each has one piece. That keeps the list of the unread spans short."""

GRAINS = {"text": CHUNK, "tokens": 2**17, "llm.c": 2**17}
"""The most bytes of a chunk, in the formats that have long documents."""

BUFFERS = 2
"""The memory of all lanes of a reader, in units of ``SourceRules.buffer``."""

SHOWN_ROWS = 3


class LaneShares(EpochShares):
    """The shares of each lane of each reader, in one epoch."""

    def __init__(self, corpus: Corpus, division: SourceDivision, epoch: int, readers: int) -> None:
        self._rules = corpus.options.rules
        self._seed = f"{self._rules.seed} {epoch}"
        self._turns = shuffled(readers, self._seed)
        self.lanes: list[int] = []
        """Their number in each line."""
        super().__init__(corpus, division, epoch, readers)

    def _count_pieces(self, line: list[FileSpan], total: int) -> int:
        numbers = {span.file for span in line}
        most = min(MOST_LANES, max(FEWEST_LANES, ALL_LANES // self._readers))
        lanes = self._affordable_lanes(numbers, most)
        # A long text or array is dealt in whole chunks, so smaller lanes would give the readers unequal shares.
        grains = (GRAINS.get(self._files[each].format, 0) for each in numbers if self._readers > 1)
        lanes = max(1, min(lanes, total // self._readers // max(1, self._part, *grains)))
        self.lanes.append(lanes)
        return lanes * max(1, min(super()._count_pieces(line, total // lanes), ALL_PIECES // self._readers // lanes))

    def _affordable_lanes(self, files: set[int], most: int) -> int:
        """Return the number of lanes whose blocks fit into memory. A restart has to read those, too."""
        weights = [self._weights[each] for each in sorted(files)]
        streams = [is_stream(self._files[each]) for each in sorted(files)]
        room = BUFFERS * self._rules.buffer
        if (total := sum(weights)) <= room:
            return most
        if any(streams):  # more lanes than streams would each have to pass the rows of the others
            most = min(most, total // self._readers // min(itertools.compress(weights, streams)))

        def held(lanes: int) -> float:
            blocks = (
                each if stream else min(each, self._rules.block) for each, stream in zip(weights, streams, strict=True)
            )
            # The lanes within one file share its blocks.
            return sum(min(each, block * lanes * each / total) for each, block in zip(weights, blocks, strict=True))

        return bisect.bisect_right(range(1, most + 1), room, key=held)

    def of_lane(self, reader: int, line: int, lane: int) -> Iterator[DealtShare]:
        """Yield the shares of a lane in its order."""
        seed = f"{self._seed} {line} {reader}"
        # Lanes that are equally far take turns in their order, so any few in a row are spread over the source.
        points = [evenly_spread(each, 0) for each in range(self.lanes[line])]
        stratum = (sorted(points).index(points[lane]) + hashed(seed)) % len(points)
        rounds = self._pieces[line] // self.lanes[line]
        for each in shuffled(rounds, f"{seed} {lane}"):
            row = stratum * rounds + each
            turn = (self._turns[reader] + hashed(f"{self._seed} {row}")) % self._readers
            shares = list(self._shares(line, row * self._readers + turn))
            yield from (shares[index] for index in shuffled(len(shares), f"{seed} {lane} {each}"))

    def _rest(self, reader: int, state: Mapping[str, Any]) -> list[DealtShare]:
        first = state.get("line", 0)
        begun = {(first, number): lane.cursor for number, lane in enumerate(_lanes_in(state))}
        lanes = ((line, lane) for line in range(first, len(self.lanes)) for lane in range(self.lanes[line]))
        rests = (shares_after(begun.get(each, ReaderCursor()), self.of_lane(reader, *each)) for each in lanes)
        return list(itertools.chain.from_iterable(rests))


def _lanes_in(state: Mapping[str, Any]) -> list[Lane]:
    return [Lane.of(each, state["epoch"]) for each in state.get("lanes", ())]


class LaneDealer(PieceDealer):
    """Its ``cursor`` is that of the lane whose turn it is."""

    shares = LaneShares

    def _restore(self, state: Mapping[str, Any]) -> None:
        super()._restore(state)
        self._line: int = state.get("line", 0)
        self._stored: list[Any] = list(state.get("lanes", ()))
        """Each lane's position after its last turn."""
        self._present: tuple[int, Lane] | None = None

    def _store_turn(self) -> None:
        if self._present is not None:
            number, lane = self._present
            self._stored[number] = lane.stored()

    def state_dict(self) -> dict[str, Any]:
        self._store_turn()
        return super().state_dict() | {"line": self._line, "lanes": list(self._stored)}

    @property
    def addition(self) -> int:
        return self._line

    def lanes(self) -> Iterator[Lane]:
        epoch = self.cursor.epoch
        shares = LaneShares(self.corpus, self._division, epoch, self._readers)
        shared = SharedFiles()
        for line in range(self._line, len(shares.lanes)):
            self._store_turn()
            self._stored = self._stored or [Lane().stored()] * shares.lanes[line]
            lanes = [Lane.of(each, epoch) for each in self._stored]
            for number, lane in enumerate(lanes):
                lane.chunks = self._of_lane(lane, shares.of_lane(self._reader, line, number), shared)
            waiting = sorted((lane.progress, number) for number, lane in enumerate(lanes))
            while waiting:
                lane = lanes[number := waiting[0][1]]
                self.cursor = lane.cursor
                self._present = number, lane
                yield lane
                self._store_turn()
                heapq.heappop(waiting)
                if not lane.is_read:
                    heapq.heappush(waiting, (lane.progress, number))
            self._restore({"epoch": epoch, "line": line + 1})
        self.cursor.ended = len(self.corpus.files)

    def _of_lane(
        self, lane: Lane, shares: Iterator[DealtShare], shared: SharedFiles
    ) -> Iterator[tuple[int, DocumentChunk]]:
        for dealt in itertools.islice(shares, lane.cursor.span, None):
            for chunk in ShuffledSpanReader(self.corpus, dealt.span, lane.cursor, shared):
                yield chunk.key, chunk
                lane.done += chunk.weight
            lane.cursor.next_span()

    def stretches(self, first: Sequence[Mapping[str, Any]], last: Sequence[Mapping[str, Any]]) -> list[str]:
        before, after = (
            dict.fromkeys((lane.cursor.file, lane.cursor.where) for state in states for lane in _lanes_in(state))
            for states in (first, last)
        )
        places = [each for each in after if each[1] and each not in before] or [each for each in before if each[1]]
        rows = ", ".join(f"{self.corpus.files[file].path} {where}" for file, where in places[:SHOWN_ROWS])
        examples = f", such as {rows}" if rows else ""
        return [f"shuffled rows of {self.corpus.path or 'the standard library'}{examples}"] if first != last else []


def dealer_of(corpus: Corpus, seq_len: int, division: SourceDivision | None = None) -> PieceDealer:
    """Return the dealer for the rules of a source."""
    return (LaneDealer if corpus.options.rules.order == "shuffled" else PieceDealer)(corpus, seq_len, division)
