"""Parses the lines of a long event file as columns, so that a replica's routine events become one for many steps.

A merged ``step`` has the total tokens and seconds, the peak memory, and the last loss and other readings, but no FP8
counters. A spike keeps an event of its own. Healthy outer steps are merged as ``HealthySteps`` does it, and a quorum
that repeats the last one is left out.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias

from monarch_titan.control import events
from monarch_titan.control.folder.healthy_steps import ROUTINE, TOTALS

OPTIONAL = [each.name for each in dataclasses.fields(events.Step) if each.default is None]
"""The readings that a step may lack."""

STEP_COLUMNS = ("replica", "step", "tokens", "time", "loss", "seconds", "memory", *OPTIONAL)

EQUAL_IF_HEALTHY = ("participants", "weight", "skipped_batches", "repeated_steps", "added_steps")

SPIKES = {"loss": 1.1, "grad_norm": 1.5, "update_norm": 1.5}
"""The factor over the median of the steps around it from which their highest value is a spike."""

LARGE = 1.5
"""By how much the other values must exceed that factor. Noise would leave nothing to merge."""

UNDISTURBING = (*ROUTINE, events.Quorum, events.OuterStep, events.CheckpointSaved, events.UploadStarted)

Array: TypeAlias = Any
Rows: TypeAlias = Iterator[tuple[int, events.Event]]


def parse(lines: Iterable[bytes]) -> Iterator[events.Event]:
    for line in lines:
        with contextlib.suppress(ValueError):  # from a newer version, or truncated when a controller was killed
            yield events.from_json(line.decode("utf-8-sig", errors="replace"))


def parse_merged(text: bytes, most_steps: int) -> Iterator[events.Event]:
    """Parse complete lines. Each merged event takes the position of the last one in its group."""
    lines = text.split(b"\n")
    try:
        columns = _columns(text)
    except ValueError:  # a line is malformed
        columns = {}
    if not columns or len(columns["time"]) != len(lines):
        return parse(lines)
    rows = _Block(lines, columns, most_steps).rows()
    return (event for _, event in sorted(rows, key=lambda pair: pair[0]))


class _Block:
    """Lines with their columns. A row is the number of a line, and a mask has a truth value for each."""

    def __init__(self, lines: list[bytes], columns: dict[str, Array], most_steps: int) -> None:
        import numpy as np

        self._lines = lines
        self._columns = columns
        self._is_step = self._is(events.Step)
        self._cells = columns["step"] // most_steps
        self._disturbs = ~self._is(*UNDISTURBING) | columns["healing"] | ~columns["committed"]
        self._last_lists = np.maximum.accumulate(np.where(columns["has_batches"], np.arange(len(lines)), -1))
        self._seen_batches: dict[int, list[int]] = {}

    def rows(self) -> Rows:
        columns = self._columns
        steps = self._is_step
        routine = self._is(events.OuterStep) & columns["contributed"] & (columns["steps_cut"] + columns["made_up"] == 0)
        healthy = self._repeats(events.OuterStep, *EQUAL_IF_HEALTHY, "shard") & routine | (columns["merged"] > 0)
        others = ~(steps | healthy | self._repeats(events.Quorum, "quorum_id", "participants"))
        for row in others.nonzero()[0].tolist():
            yield from ((row, self._whole(row, event)) for event in parse([self._lines[row]]))
        cuts = (others & ~self._is(events.Metrics, events.Quorum) | columns["healing"]).nonzero()[0]
        yield from self._merged_steps(steps.nonzero()[0], cuts)
        yield from self._merged_outer_steps(healthy.nonzero()[0], cuts)

    def _is(self, *kinds: type[events.Event]) -> Array:
        import numpy as np

        names = self._columns["names"]
        return np.isin(
            self._columns["kind"], [at for at, name in enumerate(names) if events.Event.kinds.get(name) in kinds]
        )

    def _repeats(self, kind: type[events.Event], *names: str) -> Array:
        """Return the mask of the events that equal their replica's last one in some fields.

        The first event after a disturbance is not among them, because it may end a failure or an outage. Nor is the
        first of the disturbed replica, or of each replica if the disturbance names none.
        """
        import numpy as np

        replicas = self._columns["replica"]
        of_kind = self._is(kind)
        rows = (of_kind | self._disturbs).nonzero()[0]
        first_after = rows[1:][self._disturbs[rows[:-1]]]
        rows = rows[np.argsort(replicas[rows], kind="stable")]
        of_all = np.cumsum(self._disturbs & (replicas < 0))
        compared = (of_kind & ~self._disturbs, of_all, replicas, *(self._columns[name] for name in names))
        mask = np.zeros(len(self._lines), dtype=bool)
        mask[rows[1:]] = np.logical_and.reduce([each[rows[1:]] == each[rows[:-1]] for each in compared])
        mask[first_after] = False
        return mask & compared[0]

    def _spike_steps(self, chosen: Array) -> Array:
        """Return the steps, in ascending order, at which some replica has a spike."""
        import numpy as np

        found = set()
        for cell in np.unique(self._cells[chosen]):
            rows = chosen[self._cells[chosen] == cell]
            for name, factor in SPIKES.items():
                finite = rows[np.isfinite(self._columns[name][rows])]
                values = self._columns[name][finite]
                if len(values) and values.max() > factor * (median := abs(np.median(values))):
                    steps = self._columns["step"][finite]
                    found.update([steps[values.argmax()], *steps[values > factor * LARGE * median]])
        return np.array(sorted(found))

    def _groups(self, chosen: Array, cuts: Array) -> Iterator[tuple[Array, Array, Array]]:
        """Yield for each replica its rows among the ``chosen``, and the first and last index of each group in those."""
        import numpy as np

        columns = self._columns
        spikes = self._spike_steps(chosen)
        replicas = columns["replica"][chosen]
        owners = columns["replica"][cuts]
        for replica in np.unique(replicas).tolist():
            rows = chosen[replicas == replica]
            # A group ends at another event, around a spike, where the loss turns finite or non-finite, and at its
            # maximum length. The groups of all replicas end at the same steps, so that their losses can be averaged.
            # The last step stays alone: its seconds tell when the next is overdue.
            marks = (
                np.searchsorted(cuts[(owners == replica) | (owners < 0)], rows),
                *(np.searchsorted(spikes, columns["step"][rows], side) for side in ("left", "right")),
                np.isfinite(columns["loss"][rows]),
                self._cells[rows],
                (rows == rows[-1]) & self._is_step[rows],
            )
            changes = np.logical_or.reduce([mark[1:] != mark[:-1] for mark in marks])
            first = np.concatenate([[0], np.flatnonzero(changes) + 1])
            yield rows, first, np.append(first[1:], len(rows)) - 1

    def _merged_steps(self, chosen: Array, cuts: Array) -> Rows:
        import numpy as np

        for rows, first, last in self._groups(chosen, cuts):
            fields = {name: self._columns[name][rows] for name in STEP_COLUMNS}
            merged = {name: column[last] for name, column in fields.items()}
            merged |= {name: np.add.reduceat(fields[name], first) for name in ("tokens", "seconds")}
            merged["memory"] = np.maximum.reduceat(fields["memory"], first)
            merged["loss_tokens"] = self._columns["loss_tokens"][rows[last]]
            merged |= {name: np.where(np.isnan(merged[name]), None, merged[name]) for name in OPTIONAL}
            for row, *values in zip(rows[last].tolist(), *(each.tolist() for each in merged.values()), strict=True):
                yield row, events.Step(**dict(zip(merged, values, strict=True)))

    def _merged_outer_steps(self, chosen: Array, cuts: Array) -> Rows:
        import numpy as np

        for rows, first, last in self._groups(chosen, cuts):
            totals = {name: np.add.reduceat(self._columns[name][rows], first) for name in (*TOTALS, "merged")}
            totals["merged"] += last - first
            for row, *values in zip(rows[last].tolist(), *(each.tolist() for each in totals.values()), strict=True):
                event = self._outer_step(row)
                yield row, self._whole(row, event, **dict(zip(totals, values, strict=True)))

    def _outer_step(self, row: int) -> events.OuterStep:
        event = events.from_json(self._lines[row].decode("utf-8-sig", errors="replace"))
        assert isinstance(event, events.OuterStep)
        return event

    def _whole(self, row: int, event: events.Event, **changes: Any) -> events.Event:
        """Return an event with the ``seen_batches`` that its line omits. The line that has them may be merged away."""
        source = self._last_lists[row]
        is_omitted = isinstance(event, events.OuterStep) and not event.seen_batches
        if is_omitted and source >= 0 and self._columns["outer_step"][source] == self._columns["outer_step"][row]:
            if source not in self._seen_batches:
                self._seen_batches[source] = self._outer_step(source).seen_batches
            changes["seen_batches"] = self._seen_batches[source]
        return dataclasses.replace(event, **changes) if changes else event


def _columns(text: bytes) -> dict[str, Array]:
    """Parse fields into columns. ``kind`` is an index in ``names``. Raises ValueError on a bad line."""
    import pyarrow as pa
    from pyarrow import compute, json

    counts = "step", "tokens", "loss_tokens", "bytes", "merged", "steps_cut", "made_up", "outer_step", "quorum_id"
    missing = dict.fromkeys((*STEP_COLUMNS, *TOTALS, *EQUAL_IF_HEALTHY), 0.0) | dict.fromkeys(counts, 0)
    missing |= dict.fromkeys((*SPIKES, *OPTIONAL), float("nan")) | {"replica": -1, "shard": -1}
    missing |= {"committed": True, "contributed": True, "healing": False}
    types = {name: pa.scalar(value).type for name, value in missing.items()}
    schema = pa.schema(types | {"event": pa.string(), "seen_batches": pa.list_(pa.int64())})
    options = json.ParseOptions(explicit_schema=schema, unexpected_field_behavior="ignore")
    table = json.read_json(pa.BufferReader(text), parse_options=options)
    kinds = table["event"].fill_null("").combine_chunks().dictionary_encode()
    return {name: table[name].fill_null(value).to_numpy() for name, value in missing.items()} | {
        "kind": kinds.indices.to_numpy(),
        "names": kinds.dictionary.to_pylist(),
        "has_batches": compute.list_value_length(table["seen_batches"]).fill_null(0).to_numpy() > 0,
    }
