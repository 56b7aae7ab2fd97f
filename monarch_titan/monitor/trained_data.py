"""Counts the tokens and the steps that are in a run's weights, from the committed positions in its data.

It is the only such count. It includes the steps that were not logged, and those of a replica that failed before it
could report them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from monarch_titan.control import events
from monarch_titan.monitor.step_totals import StepTotals

LONG_IDLE_STEPS = 20


class _Gap(NamedTuple):
    """A part of a shard that is read, but not trained."""

    padding: int = 0
    """In tokens."""
    skipped: int = 0
    """In batches."""


@dataclass(slots=True)
class _Shard:
    """The committed batches of a shard, by the replica that has read them."""

    reader: int
    """The last replica that has reported a window of it."""
    first: int | None = None
    """Its position at this start. None while the events have not told it."""
    read: dict[int, StepTotals] = field(default_factory=dict)
    skipped: dict[int, StepTotals] = field(default_factory=dict)
    gaps: dict[int, _Gap] = field(default_factory=dict)
    """Uncommitted gaps by their first batch, so that one which is read again counts once."""

    @property
    def counted(self) -> int:
        """The position up to which its batches have a reader."""
        return (self.first or 0) + sum(each.total for each in self.read.values())

    def gaps_before(self, end: int) -> list[_Gap]:
        counted = self.counted
        return [gap for batch, gap in self.gaps.items() if counted <= batch < end]


class _Window(NamedTuple):
    """A replica's training since its last outer step."""

    began: int
    tokens: int = 0


class TrainedData:
    """The count of one start of a run.

    Its totals are kept by the *commit*: the outer step, or the step if the run has none. Step numbers may repeat.
    """

    def __init__(self, started: events.RunStarted | None) -> None:
        self._step_batches = started.step_batches if started else 0
        self._has_outer_steps = started.has_outer_steps if started else True
        self._has_windows = started is not None and started.method != "none"
        self._step_tokens = started.step_tokens if started else 0
        self._ranks = started.num_replicas * started.ranks_per_replica if started else 0
        self._ranks_per_replica = started.ranks_per_replica if started else 0
        self._first_step = 0
        """The step of the state that was loaded last."""
        self._resumed: events.Resumed | None = None
        self._newest_commit = 0
        self._uncounted: int | None = None
        """The tokens of the batches before this start, once an event has told them."""
        self._shards: dict[int, _Shard] = {}
        self._positions: list[int] = []
        """Shard -> its batches at the newest commit. Empty until that commit is reported."""
        self._commits = StepTotals()
        """The number of commits by their step."""
        self._tokens = StepTotals()
        """With their padding."""
        self._padding = StepTotals()
        self._windows: dict[int, _Window] = {}
        self._idle_ranks: dict[int, int] = {}
        self._idle_since: int | None = None
        """A step, with ``_repeated_steps`` added: the numbers go back while the peers make up for idle replicas."""
        self._repeated_steps = 0
        self.has_idled_long = False
        """Whether most ranks have been without data for ``LONG_IDLE_STEPS``."""
        self.has_padding = False
        self.has_left_data = False

    @property
    def is_known(self) -> bool:
        """Whether the events have these counts. Before monarch-titan 0.7.0, they did not."""
        return bool(self._step_batches)

    @property
    def has_tokens(self) -> bool:
        """Whether the counts are known, and the model takes tokens."""
        return self.is_known and bool(self._step_tokens)

    @property
    def total(self) -> int:
        """The tokens that this start has added to the weights."""
        return self._tokens.total - self._padding.total

    def uncommitted(self, replicas: Iterable[int]) -> int:
        """Return the tokens that some replicas have logged since their last outer steps."""
        return sum(self._windows[each].tokens for each in replicas if each in self._windows)

    @property
    def first_commit(self) -> int:
        """The commit of the checkpoint that this start has resumed from."""
        return self._commit_of(self._resumed) if self._resumed else 0

    def tokens(self, up_to_step: int) -> int:
        """Return the tokens that this start has trained up to a step."""
        commit = self.first_commit + self._commits.up_to(up_to_step)
        return self._tokens.up_to(commit) - self._padding.up_to(commit)

    @property
    def counts_steps(self) -> bool:
        """Whether ``steps`` is known. Without outer steps, the only replica has trained every step."""
        return self.is_known and self._has_outer_steps

    @property
    def shards(self) -> int:
        return len(self._shards)

    def positions(self, up_to_commit: int, earlier: Sequence[int]) -> Sequence[int]:
        """Return shard -> its batches at a commit, given those at the end of the ``earlier`` starts."""
        if self._uncounted is None or up_to_commit <= self.first_commit:
            return earlier
        if self._positions and up_to_commit >= self._newest_commit:
            return self._positions
        return [
            self._first_of(number, earlier) + sum(each.up_to(up_to_commit) for each in shard.read.values())
            for number, shard in sorted(self._shards.items())
        ]

    def steps(self, up_to_commit: int, earlier: Sequence[int]) -> dict[int, int]:
        """Return replica -> the steps that it has trained in this start, and those that no ``earlier`` one reported."""
        if self._uncounted is None or up_to_commit <= self.first_commit:
            return {}
        batches: Counter[int] = Counter()
        for number, position in enumerate(self.positions(up_to_commit, earlier)):
            shard = self._shards[number]
            counted = first = self._first_of(number, earlier)
            if self._continues_data and number < len(earlier):  # a dead controller misses reports
                batches[number] += max(0, first - earlier[number])
            for reader, read in shard.read.items():
                counted += read.up_to(up_to_commit)
                batches[reader] += read.up_to(up_to_commit) - shard.skipped[reader].up_to(up_to_commit)
            if position > counted:  # its reader has failed between the commit and the report
                batches[shard.reader] += position - counted - sum(gap.skipped for gap in shard.gaps_before(position))
        return {replica: -(-count // self._step_batches) for replica, count in batches.items()}

    @property
    def _continues_data(self) -> bool:
        """Whether this start may have begun after the first batch."""
        if not self._step_tokens:  # such as an image model
            return bool(self._resumed and self._resumed.step)
        return bool(self._uncounted)

    def _first_of(self, number: int, earlier: Sequence[int]) -> int:
        """Return a shard's position at this start. If nobody has reported a window of it, it has not moved."""
        if (first := self._shards[number].first) is not None:
            return first
        return next((each[number] for each in (earlier, self._positions) if number < len(each)), 0)

    def _shard(self, number: int) -> _Shard:
        return self._shards.setdefault(number, _Shard(reader=number))

    def idles_long_at(self, step: int) -> bool:
        """Return whether ``has_idled_long`` becomes true with this step."""
        is_long = self._idle_since is not None and step + self._repeated_steps - self._idle_since >= LONG_IDLE_STEPS
        return is_long and not self.has_idled_long

    def __call__(self, event: events.Event) -> None:
        if not self.is_known:
            return
        if self._has_windows:
            self._follow_window(event)
        match event:
            case events.Resumed():
                self._resumed = event
                self._uncounted = None
                self._shards = {}
                self._positions = []
                self._return_to(event)
                self._commits.start = event.step
                self._tokens.start = self._padding.start = self.first_commit
            case events.Restarted():
                self._return_to(event)
            case events.StepPadded():
                self._add_padding(event)
            case events.BatchesSkipped() if self._has_outer_steps:
                self._add_skip(event)
            case events.DataLeft():
                self.has_left_data = True
            case events.OuterStep(committed=True):
                self._repeated_steps = event.repeated_steps
                self._add_outer_step(event)
        if isinstance(event, events.Step | events.StepPadded):
            self.has_idled_long |= self.idles_long_at(event.step)
        if isinstance(event, events.Step | events.StepPadded | events.ReplicaFinished) and not self._has_outer_steps:
            self._advance(event.step, event.step, (event.step - self.first_commit) * self._step_tokens)
            self._shard(0).first = self.first_commit * self._step_batches
            self._count(self._shard(0), event.step * self._step_batches, event.step)

    def _follow_window(self, event: events.Event) -> None:
        match event:
            case events.Step():  # its tokens may include steps before the outer step
                began, tokens = self._windows.get(event.replica) or _Window(self._first_step)
                most = max(0, event.step - began) * self._step_tokens
                self._windows[event.replica] = _Window(began, min(tokens + event.tokens, most))
            case events.OuterStep(committed=True) if event.outer_step > self._newest_commit:  # it counts all windows
                self._windows = dict.fromkeys([*self._windows, event.replica], _Window(event.step))
            case events.OuterStep(committed=True) | events.SourceUsed() | events.ReplicaRejoined():
                self._windows[event.replica] = _Window(event.step)
            case events.ReplicaStarted():
                self._windows.pop(event.replica, None)

    def _commit_of(self, event: events.Resumed | events.Restarted) -> int:
        return event.outer_step if self._has_outer_steps else event.step

    def _return_to(self, event: events.Resumed | events.Restarted) -> None:
        self._first_step = event.step
        if self._commit_of(event) != self._newest_commit:
            self._positions = []
        self._newest_commit = self._commit_of(event)
        self._commits.forget_after(event.step)
        of_shards = (
            each for shard in self._shards.values() for each in (*shard.read.values(), *shard.skipped.values())
        )
        for totals in (self._tokens, self._padding, *of_shards):
            totals.forget_after(self._newest_commit)

    @property
    def idle_replicas(self) -> list[int]:
        """The replicas whose data has ended. They report no loss."""
        return [replica for replica, idle in self._idle_ranks.items() if idle == self._ranks_per_replica]

    def _add_padding(self, event: events.StepPadded) -> None:
        self.has_padding = True
        if event.tokens:
            first = event.first_batch if self._has_outer_steps else (event.step - 1) * self._step_batches
            self._shard(event.shard).gaps[first] = _Gap(padding=event.tokens)
        self._idle_ranks[event.replica] = event.idle_ranks
        if 2 * sum(self._idle_ranks.values()) <= self._ranks:
            self._idle_since = None
        elif self._idle_since is None:
            self._idle_since = event.step + self._repeated_steps

    def _add_skip(self, event: events.BatchesSkipped) -> None:
        shard = self._shard(event.shard)
        skipped = range(event.first_batch, event.first_batch + event.batches)
        shard.gaps = {first: gap for first, gap in shard.gaps.items() if first not in skipped}
        shard.gaps[event.first_batch] = _Gap(skipped=event.batches)

    def _advance(self, commit: int, step: int, tokens: int) -> None:
        """Set the tokens of this start. A report that arrives after a later one changes nothing."""
        if commit >= self._newest_commit:
            self._commits.add(step, commit - self.first_commit - self._commits.total)
            self._tokens.add(commit, tokens - self._tokens.total)
            self._newest_commit = commit

    def _tokens_before(self, first: events.OuterStep, seen: int) -> int:
        """Return the part of the ``seen`` tokens that earlier starts have trained, given this start's first commit."""
        if first.tokens:
            return seen - (first.tokens - (self._resumed.tokens if self._resumed else 0))
        if not (self._resumed and self._resumed.step) or first.shard is None:
            return 0
        # The events of monarch-titan 0.7.0 have only the replica's own window.
        return seen - first.participants * self._tokens_in(first.seen_batches[first.shard] - first.first_batch)

    def _add_outer_step(self, event: events.OuterStep) -> None:
        if not (event.seen_batches and self._has_outer_steps):
            return
        seen = self._tokens_in(sum(event.seen_batches) - event.skipped_batches)
        if self._uncounted is None:
            self._uncounted = self._tokens_before(event, seen)
            for number in range(len(event.seen_batches)):
                self._shard(number).first = None if self._continues_data else 0
        self._advance(event.outer_step, event.step, seen - self._uncounted)
        if event.outer_step == self._newest_commit:
            self._positions = event.seen_batches
        # A replica that returns names its own shard, although a peer may have trained that window.
        if event.shard is not None and (event.contributed or self._shards[event.shard].reader == event.replica):
            self._add_window(event, self._shards[event.shard], event.seen_batches[event.shard])
        if event.merged and not self._has_windows:  # synchronous steps alternate between a replica's shards
            for number, shard in self._shards.items():
                if shard.reader == event.replica and shard.first is not None:
                    self._count(shard, event.seen_batches[number], event.outer_step, 1 + event.merged)

    def _add_window(self, event: events.OuterStep, shard: _Shard, end: int) -> None:
        if shard.first is None:
            shard.first = event.first_batch
        # An outer step that ends a run in a sync delay has its end as ``first_batch``.
        if not event.merged and event.first_batch < end:
            self._count(shard, event.first_batch, event.outer_step - 1)  # the last reader has not reported these
        if end > shard.counted:
            shard.reader = event.replica
        self._count(shard, end, event.outer_step, 1 + event.merged)

    def _count(self, shard: _Shard, end: int, commit: int, commits: int = 1) -> None:
        """Give a shard's reader its batches up to ``end``, which some ``commits`` up to ``commit`` have trained."""
        if (batches := end - shard.counted) <= 0:
            return
        gaps = shard.gaps_before(end)
        shard.gaps = {batch: gap for batch, gap in shard.gaps.items() if batch >= end}
        self._padding.add(commit, sum(gap.padding for gap in gaps))
        for by_reader, amount in ((shard.read, batches), (shard.skipped, sum(gap.skipped for gap in gaps))):
            totals = by_reader.setdefault(shard.reader, StepTotals())
            totals.add(commit - commits, 0)  # or the commits since its last window would get a share
            totals.add(commit, amount)

    def _tokens_in(self, batches: int) -> int:
        return batches * self._step_tokens // self._step_batches
