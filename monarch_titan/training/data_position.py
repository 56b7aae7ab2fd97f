"""Who reads which part of the data, as replicas come and go.

The data is divided once, into a shard for each replica that there can be. A replica reads its own, and what is left
behind by those that stay away. Who takes what follows from who took part in the outer steps so far and from nothing
else: it travels with the parameters, so all who have a state agree on it, and no two read the same.

Which batches the global parameters have seen: nothing is read twice, nothing is left out.

A replica can fail at any moment, also after its peers have added its window to the global parameters and before it
could tell anybody. So the truth travels with the parameters: each replica puts the number of batches that it has
drawn into the all-reduce of every outer step, at the end of the buffer, where they are added to zeros. Whoever commits
knows how far each shard is in what it commits, gives that on with its state, and a healed replica continues its own
shard at exactly that batch. Who reads on in the shard of one that stays away follows from the same numbers, see
``training.readers``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.training.global_request import GlobalRequest

AWAY_STEPS, AWAY_OUTER_STEPS = 50, 3
"""Inner steps, and outer steps, that a replica has missed before another reads on in its shard: what is back sooner
costs nobody the building of a dataloader."""


def patience(interval: int) -> int:
    """Outer steps in a row that a replica may miss, of which one is taken every ``interval`` inner steps."""
    return max(AWAY_OUTER_STEPS, -(-AWAY_STEPS // interval))


@dataclass(slots=True)
class ShardOwners:
    """The reader of each shard, from one outer step to the next."""

    readers: list[int]
    """Shard -> replica."""
    missed: list[int]
    """Replica -> outer steps since the last one that it took part in."""

    @classmethod
    def at_first(cls, replicas: int) -> ShardOwners:
        """Each its own."""
        return cls(list(range(replicas)), [0] * replicas)

    def of(self, replica: int) -> list[int]:
        """The shards that a replica reads; without its own when it has been away and is not yet back."""
        return [shard for shard, reader in enumerate(self.readers) if reader == replica]

    def note(self, present: Sequence[bool], patience: int) -> None:
        """An outer step was taken, in which these replicas took part."""
        self.missed = [0 if here else missed + 1 for here, missed in zip(present, self.missed, strict=True)]
        for shard, reader in enumerate(self.readers):
            if present[shard]:
                self.readers[shard] = shard
            elif self.missed[reader] >= patience:
                here = [replica for replica, missed in enumerate(self.missed) if not missed]
                self.readers[shard] = min(here, key=lambda replica: (self.readers.count(replica), replica))


# A float32 holds integers up to 2 ** 24 exactly; two of them hold a count.
BASE = 1 << 20

# High and low part of a shard's count, then what the replica of that number wishes, which also says that it is there.
COLUMNS = 4

# Positions to remember: at the last outer step, at the one before, and where this life of the replica began.
MARKS = 3


class CommittedBatches:
    """How many batches of each shard the global parameters have seen, of this rank's part of it, and who reads it.

    Args:
        replicas: how many there can be, and shards.
        replica: our own.
        patience: outer steps that another may miss before its shard is read by somebody else.
    """

    def __init__(self, replicas: int, replica: int, patience: int = AWAY_OUTER_STEPS) -> None:
        self.counts = [0] * replicas
        """Of each shard."""
        self.lineage = ""
        """Tells apart states that came about by different outer steps: who took part in each, and how far they were."""
        self.readers = ShardOwners.at_first(replicas)
        self.wishes: Callable[[], GlobalRequest] = GlobalRequest
        """What we ask all to do after the next outer step."""
        self.agreed = GlobalRequest()
        """What all do after the last one."""
        self._replica, self._patience = replica, patience
        self.size = COLUMNS * replicas
        """Float32 elements in a buffer."""

    @property
    def at_end(self) -> bool:
        """Whether the last outer step was the last one of all."""
        return self.agreed.ends

    def reads(self, shard: int) -> bool:
        """Whether a shard is ours to read."""
        return self.readers.readers[shard] == self._replica

    def write(self, tail: torch.Tensor, shard: int, drawn: int) -> None:
        """Put into ``tail``, float32 zeros (size,), that we are there and how much of a shard this rank has drawn."""
        rows = tail.view(-1, COLUMNS)
        rows[self._replica, 2], rows[self._replica, 3] = self.wishes().code()
        if self.reads(shard):  # or somebody else says so, and the two would be added
            rows[shard, 0], rows[shard, 1] = divmod(drawn, BASE)

    def read(self, tail: torch.Tensor) -> None:
        """Take what all members have drawn out of the sum of their tails, when the outer step has committed."""
        rows = tail.view(-1, COLUMNS).tolist()
        found = [round(high) * BASE + round(low) for high, low, _, _ in rows]
        there = [(code, lr_factor) for _, _, code, lr_factor in rows]
        # Shards that nobody has read have zeros.
        self.counts = [max(pair) for pair in zip(self.counts, found, strict=True)]
        self.agreed = GlobalRequest.of(there)
        self.lineage = hashlib.sha256(f"{self.lineage} {found} {there}".encode()).hexdigest()[:16]
        self.readers.note([bool(code) for code, _ in there], self._patience)

    def state_dict(self) -> dict[str, Any]:
        readers = {"readers": list(self.readers.readers), "missed": list(self.readers.missed)}
        return {"counts": list(self.counts), "lineage": self.lineage, **readers}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.counts, self.lineage = list(state["counts"]), state["lineage"]
        self.readers = ShardOwners(list(state["readers"]), list(state["missed"]))


@dataclass(frozen=True, kw_only=True, slots=True)
class Position:
    """A place in a rank's data."""

    shard: int
    drawn: int
    """Batches that come before it."""
    state: Any
    """The dataloader's there."""


class Batches:
    """A rank's batches of one shard, counted over the whole run, from any count that no mark is needed before.

    Args:
        dataloader: TorchTitan's, where ``count`` batches of the shard have been drawn.
        marks: count -> state of the dataloader there, of earlier lives.

    ``drawn`` is how many batches were drawn so far, ``began`` how many when the present window began.
    """

    def __init__(self, dataloader: Any, count: int = 0, marks: dict[int, Any] | None = None, shard: int = 0) -> None:
        self._dataloader, self.shard = dataloader, shard
        self.drawn = self.began = count
        self._marks = dict(marks or {})
        self._iterator: Iterator[Any] | None = None
        self._make: Callable[[], Iterator[Any]] = lambda: iter(dataloader)
        self.mark(self.position())

    def through(self, make: Callable[[], Iterator[Any]]) -> None:
        """Draw through an iterator over the dataloader, made anew after each jump."""
        self._make = make

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        if self._iterator is None:
            self._iterator = self._make()
        batch = next(self._iterator)
        self.drawn += 1
        return batch

    def position(self) -> Position:
        """Where we are."""
        return Position(shard=self.shard, drawn=self.drawn, state=self._dataloader.state_dict())

    @property
    def marks(self) -> dict[int, Any]:
        """Count -> state of the dataloader there: where it stands, the highest count, and what is remembered before."""
        before = {mark: state for mark, state in self._marks.items() if mark < self.drawn}
        return {**before, self.drawn: self._dataloader.state_dict()}

    def learn(self, marks: Mapping[int, Any]) -> None:
        """Know of more positions: count -> state of the dataloader there."""
        self._marks = {**marks, **self._marks}

    def mark(self, position: Position) -> None:
        """Remember a position, where a window has begun."""
        self.began = position.drawn
        self._marks.pop(position.drawn, None)
        self._marks[position.drawn] = position.state
        for oldest in list(self._marks)[:-MARKS]:
            del self._marks[oldest]

    def seek(self, count: int) -> None:
        """Continue after the first ``count`` batches of the shard. Raises RuntimeError when all marks are later."""
        if count == self.drawn:
            return
        self._marks = {mark: state for mark, state in self._marks.items() if mark <= count}
        if not self._marks:
            raise RuntimeError(f"no position in the data is known at or before batch {count}.")
        self.drawn = max(self._marks)
        self._dataloader.load_state_dict(self._marks[self.drawn])
        self._iterator = None
        while self.drawn < count:
            next(self)
        self.began = count


class Shards:
    """The batches of all shards that this rank reads, a window of one after a window of another: of the least read.

    Args:
        own: of our replica's shard.
        seen: says which shards are ours, and how far they are.
        load: gives the batches of another.
        positions: where dataloaders stood, as others have told, and go on telling.
    """

    def __init__(
        self,
        own: Batches,
        seen: CommittedBatches,
        load: Callable[[int], Batches],
        positions: KnownPositions | None = None,
    ) -> None:
        self.own = self.present = own
        self._seen, self._load, self._positions = seen, load, positions or KnownPositions()
        self._others: dict[int, Batches] = {}
        self._astray: set[int] = set()
        """Shards in which we stand elsewhere than the parameters have seen them."""

    def __iter__(self) -> Shards:
        return self

    def __next__(self) -> Any:
        return next(self.present)

    def marks(self) -> dict[int, dict[int, Any]]:
        """Shard -> batches drawn -> state of its dataloader there, of all that we read."""
        return {batches.shard: batches.marks for batches in (self.own, *self._others.values())}

    def rejoin(self) -> None:
        """A peer's state is ours now: go on in our own shard where that has seen it."""
        self.present, own = self.own, self.own.shard
        self._go_back(self.own)
        # What we read of it before it is ours again counts for nothing.
        self._astray = {*self._others, *(() if self._seen.reads(own) else (own,))}

    def begin_window(self) -> None:
        """Choose what the next window is of."""
        counts, own = self._seen.counts, self.own.shard
        ours = self._seen.readers.of(own)
        shard = min(ours, key=lambda shard: (counts[shard], shard != own, shard))
        self._others = {other: batches for other, batches in self._others.items() if other in ours}
        if shard != own and shard not in self._others:
            self._others[shard] = self._load(shard)
            self._astray.add(shard)
        self.present = self.own if shard == own else self._others[shard]
        # Being further is right: while the last window travelled, we went on.
        if shard in self._astray or self.present.drawn < counts[shard]:
            self._go_back(self.present)
        self._astray.discard(shard)

    def resume(self, marks: Mapping[int, dict[int, Any]]) -> None:
        """Be in the window in which ``marks`` were taken, of the state that we have now."""
        self.begin_window()
        self.present.seek(max(marks.get(self.present.shard, [self.present.drawn])))
        self.present.began = self._seen.counts[self.present.shard]

    def _go_back(self, batches: Batches) -> None:
        batches.learn(self._positions.of(batches.shard))
        batches.seek(self._seen.counts[batches.shard])
