"""Reads ``events.jsonl`` incrementally, and fast enough for a run of several months."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from monarch_titan.control import events
from monarch_titan.control.folder.event_log import SeenBatches
from monarch_titan.control.folder.healthy_steps import TOTALS
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.files import read_tail

BLOCK = 8 * 2**20
"""Bytes per read."""

TAIL_BYTES = 2**16
"""Room for the last line."""

MERGE_BYTES = BLOCK // 2
"""Step events are merged in reads larger than this."""

MAX_MERGED_STEPS = 64
"""Maximum number of steps merged into one event."""

OPTIONAL = [each.name for each in dataclasses.fields(events.Step) if each.default is None]
"""The readings that a step may lack."""

STEP_COLUMNS = ("replica", "step", "tokens", "time", "loss", "seconds", "memory", *OPTIONAL)


class EventFile:
    """Reads the events in a file, skipping lines that this version cannot parse. Raises OSError if it is missing.

    Args:
        merge_steps: in a long file, merge consecutive steps of a replica into one event. It has their total tokens and
            seconds, their peak memory, and the last loss and other readings, but no FP8 counters. The healthy outer
            steps of a synchronous run are merged too. With more than 32 replicas, those may lack ``seen_batches``.
    """

    def __init__(self, path: Path, *, merge_steps: bool = True) -> None:
        self._path = path
        self._file = shared_files.require(path, lambda path: path.open("rb"))
        self._merge_steps = merge_steps
        self._partial_line = b""
        self._seen_batches = SeenBatches()

    @property
    def read(self) -> int:
        """Bytes read so far."""
        return self._file.tell()

    def new(self) -> Iterator[events.Event]:
        """Yield the events written since the last call, except an unterminated last line."""
        shared_files.refresh_content(self._path)
        while block := self._file.read(BLOCK):
            complete, newline, self._partial_line = (self._partial_line + block).rpartition(b"\n")
            if newline:
                merge = self._merge_steps and len(block) > MERGE_BYTES
                parsed = _parse_merged(complete) if merge else _parse(complete.split(b"\n"))
                yield from map(self._seen_batches.restore, parsed)

    def rest(self) -> Iterator[events.Event]:
        """Yield the remaining events of a finished file, even if an editor has removed its final newline."""
        yield from self.new()
        yield from map(self._seen_batches.restore, _parse([self._partial_line]))

    def close(self) -> None:
        self._file.close()


def last_event(path: Path) -> events.Event | None:
    """Return the last event of a file, without reading the others. Raises OSError if the file is missing."""
    tail = shared_files.require(path, lambda path: read_tail(path, TAIL_BYTES))
    return next(_parse(tail.splitlines()[-1:]), None)


def _parse(lines: Iterable[bytes]) -> Iterator[events.Event]:
    for line in lines:
        with contextlib.suppress(ValueError):  # from a newer version, or truncated when a controller was killed
            yield events.from_json(line.decode("utf-8-sig", errors="replace"))


def _parse_merged(text: bytes) -> Iterator[events.Event]:
    """Parse complete lines. Each group of merged steps takes the position of its last step."""
    lines = text.split(b"\n")
    try:
        columns = _columns(text)
    except ValueError:  # a line is malformed
        columns = {}
    if not columns or len(columns["time"]) != len(lines):
        yield from _parse(lines)
        return
    steps = columns["event"]
    healthy = columns["merged"] > 0  # outer steps of a synchronous run, which would keep its steps from merging
    others = [(row, event) for row in (~(steps | healthy)).nonzero()[0].tolist() for event in _parse([lines[row]])]
    by_row = [*others, *_merge_steps(steps.nonzero()[0], columns, others)]
    by_row += _merge_outer_steps(healthy.nonzero()[0], columns, others, lines)
    by_row.sort(key=lambda pair: pair[0])
    for _, event in by_row:
        yield event


def _groups(
    chosen: Any, columns: dict[str, Any], others: list[tuple[int, events.Event]]
) -> Iterator[tuple[Any, Any, Any]]:
    """Yield for each replica its rows among the ``chosen``, and the first and the last index of each group in those."""
    import numpy as np

    replicas = columns["replica"][chosen]
    for replica in np.unique(replicas).tolist():
        cuts = [row for row, event in others if _ends_group(event, replica)]
        rows = chosen[replicas == replica]
        # A group ends at another event, where the loss turns finite or non-finite, and at its maximum length. The
        # groups of all replicas end at the same steps, so that their losses can be averaged.
        marks = (
            np.searchsorted(cuts, rows),
            np.isfinite(columns["loss"][rows]),
            columns["step"][rows] // MAX_MERGED_STEPS,
        )
        changes = np.logical_or.reduce([mark[1:] != mark[:-1] for mark in marks])
        first = np.concatenate([[0], np.flatnonzero(changes) + 1])
        yield rows, first, np.append(first[1:], len(rows)) - 1


def _merge_steps(
    steps: Any, columns: dict[str, Any], others: list[tuple[int, events.Event]]
) -> Iterator[tuple[int, events.Step]]:
    """Merge the rows listed in ``steps``. Yields each merged event with the row of its last step."""
    import numpy as np

    for rows, first, last in _groups(steps, columns, others):
        fields = {name: columns[name][rows] for name in STEP_COLUMNS}
        merged = {name: column[last] for name, column in fields.items()}
        merged |= {name: np.add.reduceat(fields[name], first) for name in ("tokens", "seconds")}
        merged["memory"] = np.maximum.reduceat(fields["memory"], first)
        merged |= {name: np.where(np.isnan(merged[name]), None, merged[name]) for name in OPTIONAL}
        for row, *values in zip(rows[last].tolist(), *(column.tolist() for column in merged.values()), strict=True):
            yield row, events.Step(**dict(zip(merged, values, strict=True)))


def _merge_outer_steps(
    healthy: Any, columns: dict[str, Any], others: list[tuple[int, events.Event]], lines: list[bytes]
) -> Iterator[tuple[int, events.Event]]:
    """Merge the rows listed in ``healthy`` further, as ``HealthySteps`` has begun to."""
    import numpy as np

    for rows, first, last in _groups(healthy, columns, others):
        totals = {name: np.add.reduceat(columns[name][rows], first) for name in (*TOTALS, "merged")}
        totals["merged"] += last - first
        for row, *values in zip(rows[last].tolist(), *(column.tolist() for column in totals.values()), strict=True):
            for event in _parse([lines[row]]):
                yield row, dataclasses.replace(event, **dict(zip(totals, values, strict=True)))


def _ends_group(event: events.Event, replica: int) -> bool:
    """Whether an event ends the current group of a replica's steps."""
    return not isinstance(event, events.Metrics) and getattr(event, "replica", None) in (None, replica)


def _columns(text: bytes) -> dict[str, Any]:
    """Parse fields into columns, one row per line; ``event`` marks the steps. Raises ValueError on a bad line."""
    import pyarrow as pa
    from pyarrow import compute, json

    types = dict.fromkeys((*STEP_COLUMNS, *TOTALS), pa.float64())
    types |= dict.fromkeys(("replica", "step", "tokens", "bytes", "merged"), pa.int64())
    table = json.read_json(
        pa.BufferReader(text),
        parse_options=json.ParseOptions(
            explicit_schema=pa.schema(types | {"event": pa.string()}), unexpected_field_behavior="ignore"
        ),
    )
    missing = dict.fromkeys(types, 0) | dict.fromkeys(("loss", *OPTIONAL), float("nan"))
    columns = {name: table[name].fill_null(missing[name]).to_numpy() for name in types}
    return columns | {"event": compute.equal(table["event"], "step").fill_null(False).to_numpy()}
