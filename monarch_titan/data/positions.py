"""Places in the data of a source, as checkpoints and data manifests store them.

A *chunk* is the unit that is tokenized at once: a document, or a stretch of a long one. A *part* is the unit that goes
to one reader: a document, or enough of its chunks for four sequences. A part has an *anchor* from 0 to 1 in its file.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

from monarch_titan.data.documents import TOKEN_BYTES

SEQUENCES_IN_PART = 4


def part_size(seq_len: int) -> int:
    """Return the fewest bytes of a part of a document."""
    return SEQUENCES_IN_PART * seq_len * TOKEN_BYTES


class ChunkPlace(NamedTuple):
    """A chunk of a file. The order of a file's chunks depends only on the epoch, so it is the same in all its spans."""

    block: int = -1
    rows: int = 0
    """The rows before the block, in a stream."""
    lines: int | None = 0
    """The lines before the block, if they are known."""
    row: int = 0
    """In the order of the epoch."""
    chunk: int = 0
    token: int = 0
    """Tokens of the chunk that were used as input. For a chat: how many of its last messages are done."""


NOT_BEGUN = ChunkPlace()


class SpanCut(NamedTuple):
    """Admits the chunks whose anchor is at least ``low`` and below ``high``, for parts of some size."""

    part: int
    low: float = -1.0
    high: float = 2.0


class FileSpan(NamedTuple):
    """The chunks of a file that all its ``cuts`` admit, from a ``place`` on."""

    file: int
    low: float = 0.0
    high: float = 1.0
    left: float = 1.0
    """These three only estimate where its chunks are, and which share of those is unread."""
    cuts: tuple[SpanCut, ...] = ()
    place: ChunkPlace = NOT_BEGUN

    @classmethod
    def of(cls, stored: list[Any]) -> FileSpan:
        *numbers, cuts, place = stored
        return cls(*numbers)._replace(cuts=tuple(SpanCut(*cut) for cut in cuts), place=ChunkPlace(*place))


@dataclass(kw_only=True, slots=True)
class ReaderCursor:
    """The position of one reader."""

    epoch: int = 0
    span: int = 0
    """Among the reader's spans of the epoch."""
    chunk: ChunkPlace = NOT_BEGUN
    token: int = 0
    """It replaces that of ``chunk``."""
    low: float = 0.0
    left: float = 1.0
    """As in ``FileSpan``, for the rest of the present one."""
    file: int = 0
    where: str = ""
    """The place in that file, for messages."""
    ended: int = 0
    """If the epoch has ended: the number of files that the source had then."""

    @classmethod
    def of(cls, state: Mapping[str, Any]) -> Self:
        """Return the cursor in a source's saved state."""
        own = {each.name: state[each.name] for each in dataclasses.fields(cls) if each.name in state}
        return cls(**own | {"chunk": ChunkPlace(*own.get("chunk", ()))})

    def state_dict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self.__slots__} | {"chunk": list(self.chunk)}

    @property
    def place(self) -> ChunkPlace:
        return self.chunk._replace(token=self.token)

    def next_span(self) -> None:
        self.span += 1
        self.chunk = NOT_BEGUN
        self.token = 0

    def rest_of(self, span: FileSpan) -> FileSpan:
        """Return the unread part of the cursor's span."""
        return span._replace(low=min(max(span.low, self.low), span.high), left=self.left, place=self.place)


@dataclass(kw_only=True, slots=True, eq=False)
class Lane:
    """One of the places at which a reader is in a source. Only a shuffled source has several."""

    cursor: ReaderCursor = field(default_factory=ReaderCursor)
    done: float = 0.0
    """The weight of the chunks before the cursor's."""
    pace: float = 0.0
    """The weight of each ``ReaderCursor.token`` of that chunk."""
    chunks: Iterator[Any] = field(default_factory=lambda: iter(()))
    """The chunks from the cursor on, each after a number for reports. They move the cursor."""
    is_read: bool = False
    """Whether ``chunks`` is exhausted. ``PackedSource`` sets it."""

    @classmethod
    def of(cls, stored: Sequence[Any], epoch: int) -> Lane:
        done, pace, span, token, low, left, file, where, *chunk = stored
        place = {"span": span, "chunk": ChunkPlace(*chunk), "token": token, "file": file, "where": where}
        return cls(cursor=ReaderCursor(epoch=epoch, low=low, left=left, **place), done=done, pace=pace)

    def stored(self) -> tuple[Any, ...]:
        at = self.cursor
        return self.done, self.pace, at.span, at.token, at.low, at.left, at.file, at.where, *at.chunk

    @property
    def progress(self) -> float:
        return self.done + self.pace * self.cursor.token

    def alone(self) -> Iterator[Lane]:
        """Give a reader's only lane every turn."""
        while not self.is_read:
            yield self


@dataclass(frozen=True, kw_only=True, slots=True)
class SourceDivision:
    """What the present readers of a source have to divide among themselves."""

    part: int = 0
    """The result of ``part_size``. With 0, each reader takes that of its sequences."""
    reshardings: int = 0
    epoch: int = 0
    """The first epoch that no earlier reader has begun."""
    unread: dict[int, list[FileSpan]] = field(default_factory=dict)
    """The rest of the epochs before it."""
    files: int = 0
    """The number of files that this rest is of."""
    turns: Sequence[Sequence[int]] = ()
    """If earlier readers have taken turns with the samples of all that, and left gaps: the count of each of them."""
    start: dict[str, Any] = field(default_factory=dict)
    """With ``turns``: the state of the last reader before the first gap."""

    @classmethod
    def of(cls, stored: dict[str, Any]) -> Self:
        unread = {int(epoch): list(map(FileSpan.of, spans)) for epoch, spans in stored["unread"].items()}
        return cls(**stored | {"unread": unread, "turns": tuple(stored["turns"])})
