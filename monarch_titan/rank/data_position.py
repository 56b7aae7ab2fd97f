"""Data positions: no batch is trained twice or skipped as replicas come and go.

The data is split once, into one shard per possible replica. A replica reads its own shard and takes over shards of
replicas that stay absent.

A replica can fail at any moment, even after its peers have committed its window and before it has reported that.
Positions therefore travel with the parameters: each replica appends its batch count to the all-reduce buffer of every
outer step, in a slot where the others put zeros. Every replica that commits knows the position of each shard and passes
it on with its state, so a healed replica continues its shard at exactly that batch.

Shard ownership depends only on which replicas took part in the outer steps so far. All replicas with the same state
agree on it, and no two read the same shard.
"""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from monarch_titan.checkpoints.folder.reader_keys import readers_in, require_readers
from monarch_titan.control.data_positions import AWAY_OUTER_STEPS, AWAY_STEPS, KnownPositions
from monarch_titan.rank.global_request import GlobalRequest

# A float32 holds integers up to 2 ** 24 exactly; two of them hold a count.
BASE = 1 << 20

# Row i holds the high and low half of shard i's count, then replica i's request, which also marks it as present.
COLUMNS = 4

# Positions to keep: those of the last two outer steps, and the one at which this attempt of the replica started.
KEPT_STATES = 3

NO_REQUEST = GlobalRequest()


def patience(interval: int) -> int:
    """Return how many consecutive outer steps a replica may miss, given ``interval`` inner steps per outer step."""
    return max(AWAY_OUTER_STEPS, -(-AWAY_STEPS // interval))


@dataclass(slots=True)
class ShardOwners:
    """The replica that reads each shard, updated at every outer step."""

    by_shard: list[int]
    """Shard -> replica."""
    missed: list[int]
    """Replica -> outer steps since the last one that it took part in."""

    @classmethod
    def initial(cls, replicas: int) -> ShardOwners:
        """Return the initial assignment, in which each replica reads its own shard."""
        return cls(list(range(replicas)), [0] * replicas)

    def of(self, replica: int) -> list[int]:
        """Return the shards that a replica reads. A long-absent replica has none until its next outer step."""
        return [shard for shard, reader in enumerate(self.by_shard) if reader == replica]

    def give_back(self, replica: int) -> None:
        """Let a replica read its own shard at once. All replicas that have a state must do that alike."""
        self.by_shard[replica] = replica
        self.missed[replica] = 0

    def swap(self, shard: int, other: int) -> None:
        """Exchange the readers of two shards, until their own replicas take part in an outer step."""
        self.by_shard[shard], self.by_shard[other] = self.by_shard[other], self.by_shard[shard]

    def note(self, present: Sequence[bool], patience: int, ended: Sequence[bool] = ()) -> None:
        """Reassign the shards after an outer step in which the ``present`` replicas took part.

        The shard of an absent replica goes to the replica with the fewest shards that have not ``ended``. It moves
        again if its reader has other data while a replica has none. A replica without data does not wait for that.
        """
        self.missed = [0 if active else missed + 1 for active, missed in zip(present, self.missed, strict=True)]
        active = [replica for replica, missed in enumerate(self.missed) if not missed]
        unread = [shard for shard in range(len(self.by_shard)) if not (ended and ended[shard])]

        def load(replica: int) -> int:
            return sum(self.by_shard[shard] == replica for shard in unread)

        for shard, reader in enumerate(self.by_shard):
            if present[shard]:
                self.by_shard[shard] = shard
            elif self.missed[reader] >= patience:
                self.by_shard[shard] = min(active, key=load)
        for shard in unread:
            reader = self.by_shard[shard]
            if not present[shard] and (not present[reader] or load(reader) > 1):
                self.by_shard[shard] = next((replica for replica in active if not load(replica)), reader)


class CommittedBatches:
    """The reader of each shard, and how many of this rank's batches the global parameters were trained on.

    Args:
        replicas: maximum number of replicas, which is also the number of shards.
        replica: this replica's number.
        patience: outer steps that a replica may miss before another takes over its shard.
        finite: whether shards can end. The buffer then has one more element per shard, for its end.
    """

    def __init__(self, replicas: int, replica: int, patience: int = AWAY_OUTER_STEPS, *, finite: bool = False) -> None:
        self.finite = finite
        self.ended = [False] * replicas
        """Shard -> whether all its batches are committed."""
        self.counts = [0] * replicas
        """Shard -> committed batches."""
        self.skipped = 0
        """Number of committed batches, over all shards, that were skipped instead of trained."""
        self.skip_until = [0] * replicas
        """Shard -> the count up to which its reader skips batches, for ``monarch.skip_data``."""
        self.lineage = ""
        """Hash of the participants and positions of all outer steps, to distinguish states with different histories."""
        self.owners = ShardOwners.initial(replicas)
        self.replica = replica
        self._patience = patience
        columns = COLUMNS + 1 if finite else COLUMNS
        self.size = columns * replicas
        """Number of float32 elements in the all-reduce buffer."""

    def reads(self, shard: int) -> bool:
        """Return whether this replica owns a shard."""
        return self.owners.by_shard[shard] == self.replica

    def readers_with_data(self) -> set[int]:
        """Return the replicas that own a shard which has not ended."""
        return {reader for reader, ended in zip(self.owners.by_shard, self.ended, strict=True) if not ended}

    def write(
        self, tail: torch.Tensor, shard: int, drawn: int, ended: bool = False, request: GlobalRequest = NO_REQUEST
    ) -> None:
        """Write our request and the batches drawn from ``shard`` into ``tail``: float32 zeros of shape (size,)."""
        rows = tail.view(len(self.counts), -1)
        rows[self.replica, 2], rows[self.replica, 3] = request.encode()
        if self.reads(shard):  # otherwise our count would be added to the owner's
            rows[shard, 0], rows[shard, 1] = divmod(drawn, BASE)
            if ended:
                rows[shard, COLUMNS] = 1

    def requests(self, tail: torch.Tensor) -> list[GlobalRequest]:
        """Return the members' requests in the summed tails."""
        rows = tail.view(len(self.counts), -1).tolist()
        return [GlobalRequest.merge([(code, lr_factor)]) for _, _, code, lr_factor, *_ in rows if code]

    def read(self, tail: torch.Tensor, skipped: Collection[int] = (), *, undone: bool = False) -> GlobalRequest:
        """Update counts and owners from the summed tails of a committed outer step, and return its merged request.

        Args:
            skipped: the shards whose new batches are not in the global parameters.
            undone: whether the new batches of all shards are to be trained again.
        """
        rows = tail.view(len(self.counts), -1).tolist()
        counts = [0 if undone else round(high) * BASE + round(low) for high, low, *_ in rows]
        requests = [(code, lr_factor) for _, _, code, lr_factor, *_ in rows]
        for shard, (before, count) in enumerate(zip(self.counts, counts, strict=True)):
            self.skipped += max(0, (count if shard in skipped else min(count, self.skip_until[shard])) - before)
        # Shards that were not read in this window have zeros.
        self.counts = [max(pair) for pair in zip(self.counts, counts, strict=True)]
        agreed = GlobalRequest.merge(requests)
        if self.finite and not undone:
            self.ended = [ended or bool(row[COLUMNS]) for ended, row in zip(self.ended, rows, strict=True)]
        self.lineage = hashlib.sha256(f"{self.lineage} {counts} {requests}".encode()).hexdigest()[:16]
        self.owners.note([bool(code) for code, _ in requests], self._patience, self.ended)
        return replace(agreed, ends=True, interrupts=False) if all(self.ended) else agreed

    def reopen_shards(self) -> None:
        """Forget that shards have ended, because the data has changed."""
        self.ended = [False] * len(self.ended)

    def state_dict(self) -> dict[str, Any]:
        readers = {"readers": list(self.owners.by_shard), "missed": list(self.owners.missed)}
        ended = {"ended": list(self.ended)} if self.finite else {}
        skips = {"skipped": self.skipped, "skip_until": list(self.skip_until)}
        return {"counts": list(self.counts), "lineage": self.lineage, **readers, **ended, **skips}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.counts = list(state["counts"])
        self.lineage = state["lineage"]
        self.owners = ShardOwners(list(state["readers"]), list(state["missed"]))
        self.ended = list(state.get("ended", [False] * len(self.counts)))
        self.skipped = state.get("skipped", 0)
        self.skip_until = list(state.get("skip_until", [0] * len(self.counts)))


@dataclass(frozen=True, kw_only=True, slots=True)
class DataPosition:
    """A position in a rank's data."""

    shard: int
    drawn: int
    """Number of batches before this position."""
    state: Any
    """The dataloader's state at this position."""
    ended: bool = False
    """Whether the shard has no further step."""


class ShardBatches:
    """A seekable iterator over a rank's batches of one shard, counted over the whole run.

    ``drawn`` is the number of batches drawn so far, and ``began`` its value at the start of the current window.

    Args:
        dataloader: TorchTitan's dataloader, positioned after ``count`` batches of the shard.
        loader_states: batch count -> dataloader state, from earlier attempts.
        iterate: creates an iterator over the dataloader. It is called again after each seek.
    """

    def __init__(
        self,
        dataloader: Any,
        count: int = 0,
        loader_states: dict[int, Any] | None = None,
        shard: int = 0,
        iterate: Callable[[Any], Iterator[Any]] = iter,
    ) -> None:
        self._dataloader = dataloader
        self.shard = shard
        self._iterate = iterate
        self.drawn = self.began = count
        self.ended = False
        self._loader_states = dict(loader_states or {})
        self._iterator: Iterator[Any] | None = None
        self.remember(self.position())
        self._readers = readers_in(self._loader_states[count])

    def __iter__(self) -> ShardBatches:
        return self

    def __next__(self) -> Any:
        if self._iterator is None:
            self._iterator = self._iterate(self._dataloader)
        batch = next(self._iterator)
        self.drawn += 1
        return batch

    def _state(self) -> Any:
        """Return a deep copy of the dataloader's state.

        A user's dataloader may go on changing the objects that it has returned or loaded.
        """
        return copy.deepcopy(self._dataloader.state_dict())

    def position(self) -> DataPosition:
        return DataPosition(shard=self.shard, drawn=self.drawn, state=self._state(), ended=self.ended)

    def return_to(self, position: DataPosition) -> None:
        """Continue at an earlier result of ``position``."""
        self.learn({position.drawn: position.state})
        self.seek(position.drawn)

    def rewind_and_end(self, position: DataPosition) -> None:
        """Return to the start of a step that ran out of data. An exhausted dataloader's state would start an epoch."""
        self._dataloader.load_state_dict(copy.deepcopy(position.state))
        self.drawn = position.drawn
        self.ended = True
        self._iterator = None

    @property
    def loader_states(self) -> dict[int, Any]:
        """Batch count -> dataloader state, for the current position and the known earlier ones."""
        before = {drawn: state for drawn, state in self._loader_states.items() if drawn < self.drawn}
        return {**before, self.drawn: self._state()}

    def learn(self, loader_states: Mapping[int, Any]) -> None:
        """Add known positions: batch count -> dataloader state."""
        self._loader_states = {**loader_states, **self._loader_states}

    def remember(self, position: DataPosition) -> None:
        """Remember the position at which a window started."""
        self.began = position.drawn
        self._loader_states.pop(position.drawn, None)
        self._loader_states[position.drawn] = position.state
        for oldest in list(self._loader_states)[:-KEPT_STATES]:
            del self._loader_states[oldest]

    def seek(self, count: int, known: Callable[[], Mapping[int, Any]] = dict) -> None:
        """Continue after the first ``count`` batches of the shard.

        Raises RuntimeError if no dataloader state is known at or before that batch.

        Args:
            known: returns positions that arrive during a long replay, as from a controller that was away.
        """
        if count == self.drawn:
            self.began = count
            return
        self._loader_states = {drawn: state for drawn, state in self._loader_states.items() if drawn <= count}
        if not self._loader_states:
            raise RuntimeError(f"no position in the data is known at or before batch {count}.")
        self.drawn = max(self._loader_states)
        self.ended = False
        require_readers(self._loader_states[self.drawn], self._readers)
        self._dataloader.load_state_dict(copy.deepcopy(self._loader_states[self.drawn]))
        self._iterator = None
        while self.drawn < count:
            if closer := {drawn: state for drawn, state in known().items() if self.drawn < drawn <= count}:
                self.learn(closer)
                self.seek(count, known)
                return
            next(self)
        if count not in self._loader_states:
            self._loader_states[count] = self._state()
        self.began = count


class ShardReader:
    """An iterator over all shards that this rank reads. Each window comes from the least-read shard.

    Args:
        own: the batches of this replica's shard.
        consumed: the owners and committed positions of all shards.
        load: opens another shard.
        positions: dataloader positions from other replicas, updated while training runs.
    """

    def __init__(
        self,
        own: ShardBatches,
        consumed: CommittedBatches,
        load: Callable[[int], ShardBatches],
        positions: KnownPositions | None = None,
    ) -> None:
        self.own = self.present = own
        self._consumed = consumed
        self._load = load
        self._positions = positions or KnownPositions()
        self._others: dict[int, ShardBatches] = {}
        self._needs_seek: set[int] = set()
        """Shards whose dataloader must seek before it is read."""
        self._ahead: dict[int, int] = {}
        """Shard -> ``trained`` of a loaded state, until the shard's dataloader has moved to that position."""
        self.uncounted_steps = 0.0
        """The steps that have trained its batches, and that no outer step has counted."""
        self._delayed_steps: dict[int, float] = {}
        """Another shard than the present one -> the steps of its last sync delay, which count when it is read again."""

    def __iter__(self) -> ShardReader:
        return self

    def __next__(self) -> Any:
        return next(self.present)

    def loader_states(self) -> dict[int, dict[int, Any]]:
        """Return shard -> batch count -> dataloader state for all open shards, and known committed ones of the others.

        Without its position a shard is replayed, which gives other samples after a change of the mixture.
        """
        closed = {}
        for shard, count in enumerate(self._consumed.counts):
            known = self._positions.of(shard)
            if loader_states := {
                drawn: known[drawn] for drawn in (count, self._ahead.get(shard, count)) if drawn in known
            }:
                closed[shard] = loader_states
        return closed | {batches.shard: batches.loader_states for batches in (self.own, *self._others.values())}

    def trained(self) -> list[int]:
        """Return shard -> batches in this replica's weights.

        A sync delay leaves batches uncommitted until the replica's next window in their shard.
        """
        opened = (self.own, *self._others.values())
        drawn = self._ahead | {each.shard: each.drawn for each in opened if each.shard not in self._needs_seek}
        return [max(count, drawn.get(shard, 0)) for shard, count in enumerate(self._consumed.counts)]

    @property
    def is_ahead(self) -> bool:
        """Whether the present shard has batches that are trained, but not committed."""
        shard = self.present.shard
        return self.present.drawn > max(self._consumed.counts[shard], self._consumed.skip_until[shard])

    def rejoin(self) -> None:
        """After healing, continue this replica's shard at the position in the peer's state."""
        self.present = self.own
        own = self.own.shard
        self._ahead = {}
        self._delayed_steps = {}
        self.uncounted_steps = 0.0
        self._seek(self.own)
        # Batches that we read before we own the shard again do not count.
        self._needs_seek = {*self._others, *(() if self._consumed.reads(own) else (own,))}

    def drop_after(self, position: DataPosition) -> None:
        """Return to ``position`` in the present shard, and to the committed position in the other shards.

        The weights no longer include the batches after these positions, which a sync delay leaves uncommitted.
        """
        self.present.return_to(position)
        self._ahead = {}
        self._delayed_steps = {}
        self.uncounted_steps = 0.0
        self._needs_seek = {self.own.shard, *self._others} - {self.present.shard}

    def begin_window(self, among: Collection[int] = ()) -> None:
        """Choose the least-read of this replica's shards for the window, or of those that are ``among`` the given."""
        counts = self._consumed.counts
        own = self.own.shard
        owned = [shard for shard in self._consumed.owners.of(own) if not self._consumed.ended[shard]] or [own]
        shard = min(owned, key=lambda shard: (shard not in among, counts[shard], shard != own, shard))
        self._keep_steps_with_their_shards(shard, owned)
        self._positions.learn(
            {other: each.loader_states for other, each in self._others.items() if self._consumed.ended[other]}
        )
        self._others = {other: batches for other, batches in self._others.items() if other in owned}
        self._ahead = {other: count for other, count in self._ahead.items() if other in owned}
        if shard != own and shard not in self._others:
            self._others[shard] = self._load(shard)
            self._needs_seek.add(shard)
        self.present = self.own if shard == own else self._others[shard]
        # Being ahead is fine: with a sync delay, training continued during the last exchange.
        if shard in self._needs_seek or self.present.drawn < counts[shard]:
            self._seek(self.present)
        self._needs_seek.discard(shard)

    def _keep_steps_with_their_shards(self, shard: int, owned: Collection[int]) -> None:
        """Before a window in ``shard``, put the steps of a sync delay in another shard aside.

        A peer that takes that shard over trains their batches again. If both counted, the run would end short.
        """
        previous = self.present.shard
        if shard != previous and self.is_ahead and previous not in self._needs_seek:
            self._delayed_steps[previous] = self.uncounted_steps
            self.uncounted_steps = 0.0
        self.uncounted_steps += self._delayed_steps.pop(shard, 0.0)
        self._delayed_steps = {other: steps for other, steps in self._delayed_steps.items() if other in owned}

    def resume(
        self, loader_states: Mapping[int, dict[int, Any]], trained: Sequence[int] = (), *, within_window: bool = False
    ) -> None:
        """Return to the window of a checkpoint, whose other state must already be loaded.

        Args:
            loader_states: as saved. If ``trained`` was not saved, the last of them gives the position.
            trained: the saved result of ``trained``.
            within_window: whether the weights have batches of the window. It continues in their shard, which before
                0.5.0 was not the least-read one after healing.
        """
        if trained:
            self._ahead = dict(enumerate(trained))
            self._needs_seek = {self.own.shard}
        begun = [shard for shard, count in enumerate(trained) if count > self._consumed.counts[shard]]
        self.begin_window(among=begun if within_window else ())
        if not trained:
            self.present.seek(max(loader_states.get(self.present.shard, [self.present.drawn])))
        self.present.began = self._consumed.counts[self.present.shard]
        if not self._consumed.reads(self.present.shard):  # see ``rejoin``
            self._needs_seek.add(self.present.shard)

    def state_dict(self) -> dict[str, Any]:
        """Return the exact position within the current window."""
        window = {"shard": self.present.shard, "began": self.present.began, "drawn": self.present.drawn}
        return window | {"marks": self.loader_states(), "trained": self.trained()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Return to the position of ``state_dict`` without reading a batch."""
        for shard, loader_states in state["marks"].items():
            self._positions.learn({shard: self._positions.of(shard) | loader_states})
        shard = state["shard"]
        own = self.own.shard
        self._others = {} if shard == own else {shard: self._load(shard)}
        self.present = self._others.get(shard, self.own)
        self._needs_seek = set() if shard == own and self._consumed.reads(own) else {own}
        self._ahead = {other: count for other, count in enumerate(state["trained"]) if other != shard}
        self.present.learn(state["marks"][shard])
        self.present.seek(state["drawn"])
        self.present.began = state["began"]

    def _seek(self, batches: ShardBatches) -> None:
        """Continue after the batches that are in the weights."""
        shard = batches.shard
        committed = self._consumed.counts[batches.shard]
        batches.learn(self._positions.of(shard))
        batches.seek(max(committed, self._ahead.pop(shard, 0)), lambda: self._positions.of(shard))
        batches.began = committed
