"""Counts the tokens and the steps that are in a run's weights, from the committed positions in its data.

Unlike ``committed_tokens``, which follows the logged steps for the curves, it also has the steps that were not logged,
and those of a replica that failed before it could report them.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from monarch_titan.control import events
from monarch_titan.monitor.step_totals import StepTotals

LONG_IDLE_STEPS = 20


class _Gap(NamedTuple):
    """A part of a shard that is read, but not trained."""

    tokens: int
    batches: int = 0
    """Those that are skipped."""


@dataclass(slots=True)
class _Shard:
    batches: int | None = None
    """The committed batches that are counted. None while the events have not told that position."""
    reader: int | None = None
    gaps: dict[int, _Gap] = field(default_factory=dict)
    """Uncommitted gaps by their first batch, so that one which is read again counts once."""


class TrainedData:
    """The count of one start of a run."""

    def __init__(self, started: events.RunStarted | None) -> None:
        self._step_batches = started.step_batches if started else 0
        self._has_outer_steps = started.has_outer_steps if started else True
        self._step_tokens = started.step_tokens if started else 0
        self._ranks = started.num_replicas * started.ranks_per_replica if started else 0
        self._first_step = 0
        """The step of the state that was loaded last."""
        self._resumed = 0
        self._saved_step = 0
        self._shards: dict[int, _Shard] = defaultdict(_Shard)
        self._tokens = StepTotals()
        self._batches: dict[int, StepTotals] = {}
        """Replica -> the batches that each of its ranks has trained."""
        self._last_batches: dict[int, int] = {}
        """Replica -> the batches of each of its ranks in its last outer step."""
        self._idle_ranks: dict[int, int] = {}
        self._idle_since: int | None = None
        self.has_idled_long = False
        """Whether most ranks have been without data for ``LONG_IDLE_STEPS``."""
        self.has_padding = False
        self.has_left_data = False

    @property
    def is_known(self) -> bool:
        """Whether the events have these counts. Before monarch-titan 0.7.0, they did not."""
        return bool(self._step_batches)

    def tokens(self, up_to: int) -> int:
        """Return the tokens that this start has trained up to a step."""
        return self._tokens.up_to(up_to)

    def steps(self, replica: int, up_to: int) -> int:
        """Return the steps that a replica has trained in this start up to a step."""
        batches = self._batches[replica].up_to(up_to) if replica in self._batches else 0
        return -(-batches // self._step_batches)

    def idles_long_at(self, step: int) -> bool:
        """Return whether ``has_idled_long`` becomes true with this step."""
        is_long = self._idle_since is not None and step - self._idle_since >= LONG_IDLE_STEPS
        return is_long and not self.has_idled_long

    def __call__(self, event: events.Event) -> None:
        if not self.is_known:
            return
        match event:
            case events.Resumed():
                self._first_step = self._resumed = self._saved_step = self._tokens.start = event.step
            case events.CheckpointSaved():
                self._saved_step = event.step
            case events.Restarted():
                self._return_to(event.step)
            case events.StepPadded():
                self._add_padding(event)
            case events.BatchesSkipped() if self._has_outer_steps:
                self._add_skip(event)
            case events.DataLeft():
                self.has_left_data = True
            case events.OuterStep(committed=True) if event.made_up and event.step == self._saved_step:
                self._add_outer_step(replace(event, step=event.step + 1))  # that checkpoint lacks this window
            case events.OuterStep(committed=True):
                self._add_outer_step(event)
        if isinstance(event, events.Step | events.StepPadded):
            self.has_idled_long |= self.idles_long_at(event.step)
        if isinstance(event, events.Step | events.StepPadded | events.ReplicaFinished) and not self._has_outer_steps:
            first = self._first_step * self._step_batches
            self._commit(event.replica, event.step, self._shards[0], first, event.step * self._step_batches)

    def _return_to(self, step: int) -> None:
        self._first_step = step
        for totals in (self._tokens, *self._batches.values()):
            totals.forget_after(step)
        for shard in self._shards.values():
            shard.batches = None

    def _add_padding(self, event: events.StepPadded) -> None:
        self.has_padding = True
        if event.tokens:
            first = event.first_batch if self._has_outer_steps else (event.step - 1) * self._step_batches
            self._shards[event.shard].gaps[first] = _Gap(event.tokens)
        self._idle_ranks[event.replica] = event.idle_ranks
        if 2 * sum(self._idle_ranks.values()) <= self._ranks:
            self._idle_since = None
        elif self._idle_since is None:
            self._idle_since = event.step

    def _add_skip(self, event: events.BatchesSkipped) -> None:
        shard = self._shards[event.shard]
        skipped = range(event.first_batch, event.first_batch + event.batches)
        shard.gaps = {first: gap for first, gap in shard.gaps.items() if first not in skipped}
        shard.gaps[event.first_batch] = _Gap(self._tokens_in(event.batches), event.batches)

    def _add_outer_step(self, event: events.OuterStep) -> None:
        if event.shard is not None and event.seen_batches and event.contributed:
            self._last_batches[event.replica] = event.seen_batches[event.shard] - event.first_batch
        if event.merged:
            self._add_merged_steps(event)
            return
        if event.shard is None or not event.seen_batches:
            return
        shard = self._shards[event.shard]
        # A replica that returns names its own shard, although a peer may have trained that window.
        if event.contributed or shard.reader == event.replica:
            self._commit(event.replica, event.step, shard, event.first_batch, event.seen_batches[event.shard])

    def _add_merged_steps(self, event: events.OuterStep) -> None:
        """Count equal synchronous steps. They may have read several shards, of which the event names only the last."""
        batches = (1 + event.merged) * self._last_batches.get(event.replica, self._step_batches)
        self._add(event.replica, event.step, self._tokens_in(batches), batches)
        for shard in self._shards.values():
            shard.batches = shard.reader = None

    def _commit(self, replica: int, step: int, shard: _Shard, first: int, end: int) -> None:
        """Count a shard up to the batch ``end``: from its last counted position or, without one, from ``first``."""
        first = first if shard.batches is None else shard.batches
        if end <= first:
            return
        gaps = [gap for batch, gap in shard.gaps.items() if first <= batch < end]
        shard.gaps = {batch: gap for batch, gap in shard.gaps.items() if batch >= end}
        shard.batches = end
        shard.reader = replica
        tokens = self._tokens_in(end - first) - sum(gap.tokens for gap in gaps)
        self._add(replica, step, tokens, end - first - sum(gap.batches for gap in gaps))

    def _add(self, replica: int, step: int, tokens: int, batches: int) -> None:
        self._tokens.add(step, tokens)
        totals = self._batches.setdefault(replica, StepTotals())
        totals.start = self._resumed
        totals.add(step, batches)

    def _tokens_in(self, batches: int) -> int:
        return batches * self._step_tokens // self._step_batches
