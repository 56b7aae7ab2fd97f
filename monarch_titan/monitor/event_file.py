"""Reads ``events.jsonl`` while it grows, quickly even where a run of months has written it."""

from __future__ import annotations

import codecs
import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from monarch_titan.control import events

BLOCK = 8 * 2**20
"""Bytes that are read at once."""

MANY = BLOCK // 2
"""Bytes at once from which on steps are put together."""

TOGETHER = 64
"""Steps of a replica that become one, at most."""


class EventFile:
    """The events of a file: of a long one, steps of a replica that nothing came between are one event.

    It has the sums of their tokens and seconds, the memory that was most and the last one's loss; what they sent in FP8
    is left out. Lines that this version cannot read are, too. Raises OSError when there is no such file.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("rb")
        self._begun = b""

    @property
    def read(self) -> int:
        """Bytes that have been read."""
        return self._file.tell()

    def new(self) -> Iterator[events.Event]:
        """All that was written since the last call, but for a line that has not ended."""
        while block := self._file.read(BLOCK):
            whole, newline, self._begun = (self._begun + block).rpartition(b"\n")
            if newline:
                yield from _condensed(whole) if len(block) > MANY else _each(whole.split(b"\n"))

    def rest(self) -> Iterator[events.Event]:
        """All that there is, of a file that nobody writes to any more: an editor may have cut its last newline."""
        yield from self.new()
        yield from _each([self._begun])

    def close(self) -> None:
        self._file.close()


def _each(lines: Iterable[bytes]) -> Iterator[events.Event]:
    for line in lines:
        with contextlib.suppress(ValueError):  # of a newer version, or half a line of a controller that was killed
            yield events.from_json(line.removeprefix(codecs.BOM_UTF8).decode(errors="replace"))


def _condensed(text: bytes) -> Iterator[events.Event]:
    """The events of whole lines, each group of steps at the place of its last one."""
    lines = text.split(b"\n")
    try:
        columns = _columns(text)
    except ValueError:  # one of them is broken
        columns = {}
    if not columns or len(columns["time"]) != len(lines):
        yield from _each(lines)
        return
    steps = columns.pop("event")
    others = [(row, event) for row in (~steps).nonzero()[0].tolist() for event in _each([lines[row]])]
    placed = [*others, *_together(steps.nonzero()[0], columns, others)]
    placed.sort(key=lambda pair: pair[0])
    for _, event in placed:
        yield event


def _together(
    steps: Any, columns: dict[str, Any], others: list[tuple[int, events.Event]]
) -> Iterator[tuple[int, events.Step]]:
    """The ``steps`` among some rows, put together, each with the row of its last one."""
    import numpy as np

    replicas = columns["replica"][steps]
    for replica in np.unique(replicas).tolist():
        cuts = [row for row, event in others if _divides(event, replica)]
        rows = steps[replicas == replica]
        own = {name: column[rows] for name, column in columns.items()}
        # An event or a loss that has become finite or infinite ends a group, as does its length.
        # Groups of all replicas end at the same steps, so that there are losses of one step to take the mean of.
        marks = np.searchsorted(cuts, rows), np.isfinite(own["loss"]), own["step"] // TOGETHER
        changes = np.logical_or.reduce([mark[1:] != mark[:-1] for mark in marks])
        first = np.concatenate([[0], np.flatnonzero(changes) + 1])
        last = np.append(first[1:], len(rows)) - 1
        made = {name: column[last] for name, column in own.items()}
        made |= {name: np.add.reduceat(own[name], first) for name in ("tokens", "seconds")}
        made["memory"] = np.maximum.reduceat(own["memory"], first)
        for row, *values in zip(rows[last].tolist(), *(column.tolist() for column in made.values()), strict=True):
            yield row, events.Step(**dict(zip(made, values, strict=True)))


def _divides(event: events.Event, replica: int) -> bool:
    """Whether what came before an event is not to be put together with what came after it."""
    return not isinstance(event, events.Metrics) and getattr(event, "replica", None) in (None, replica)


def _columns(text: bytes) -> dict[str, Any]:
    """What steps have, a row a line, and as ``event`` whether it is one. Raises ValueError if a line is broken."""
    import pyarrow as pa
    from pyarrow import compute, json

    types = dict.fromkeys(("replica", "step", "tokens"), pa.int64())
    types |= dict.fromkeys(("time", "loss", "seconds", "memory"), pa.float64())
    table = json.read_json(
        pa.BufferReader(text),
        parse_options=json.ParseOptions(
            explicit_schema=pa.schema(types | {"event": pa.string()}), unexpected_field_behavior="ignore"
        ),
    )
    missing = dict.fromkeys(types, 0) | {"loss": float("nan")}
    columns = {name: table[name].fill_null(missing[name]).to_numpy() for name in types}
    return columns | {"event": compute.equal(table["event"], "step").fill_null(False).to_numpy()}
