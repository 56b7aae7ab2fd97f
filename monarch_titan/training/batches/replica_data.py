"""The data of one rank under a controller: the batches of each step, and the position that belongs to its state."""

from __future__ import annotations

import copy
import functools
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias

import torch.distributed as dist

from monarch_titan.checkpoints.folder.step_files import read_positions
from monarch_titan.control.trainer_reports import OuterStepCommitted, ShardOpened
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.data_position import CommittedBatches, DataPosition, ShardBatches, ShardReader
from monarch_titan.rank.progress import TimeCategory
from monarch_titan.rank.state_parts import StatePart, StateScope, attribute, pickled
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.batches.data_shards import ShardLoaders

TrainStep: TypeAlias = Callable[[Iterator[Any]], None]
"""TorchTitan's ``train_step``."""


class ReplicaData:
    """The data of a replica without peers: one dataloader, over which TorchTitan iterates."""

    def __init__(self, dataloader: Any, loaders: ShardLoaders) -> None:
        self._dataloader = dataloader
        self.loaders = loaders
        self._to_skip = 0
        self._has_ended = False

    def parts(self) -> list[StatePart]:
        """Return its parts of the state."""
        return [pickled("data", StateScope.OWN_COPY, self._dataloader.state_dict, self._load_position)]

    def _load_position(self, state: Any) -> None:
        self._dataloader.load_state_dict(state)
        self._to_skip = 0  # a copy is from after a step

    def give_back(self, replicas: Iterable[int]) -> None:
        """Let the replicas that load the checkpoint of another read their own shards at once."""

    def take_over_checkpoint(self, *, within_window: bool) -> None:
        """Prepare to ``resume`` from the checkpoint of another replica."""

    def resume(self, checkpoint: Path, outer_step: int, *, within_window: bool) -> None:
        """Return to the window of a checkpoint whose parts have been loaded."""

    def skip(self, batches: int) -> None:
        """Leave out the next batches of each shard, for ``monarch.skip_data``."""
        self._to_skip = batches

    def train(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        """Take a step with the next batches. ``batches`` is TorchTitan's iterator over the dataloader."""
        count = self._to_skip
        self._to_skip = 0
        if count:
            start = DataPosition(shard=0, drawn=0, state=self._dataloader.state_dict())
            deque(self.loaders.skip(batches, count, start, self._dataloader.state_dict), maxlen=0)
        train_step(batches)

    def note_end(self) -> None:
        """Note that the run's only shard has ended."""
        self._has_ended = True

    def bookmark(self) -> Callable[[], None]:
        """Return a function that goes back to the present position."""
        return functools.partial(self._dataloader.load_state_dict, copy.deepcopy(self._dataloader.state_dict()))

    def next_batches(self, count: int) -> tuple[int, range]:
        """Return the shard and the numbers of the next batches. There are none without peers, or at the shard's end."""
        return 0, range(0)

    def report_position(self, outer_step: int, position: DataPosition) -> None:
        """Report a committed position to the controller, for later readers of its shard."""

    def begin_window(self) -> None:
        """Choose the shard of the window after a committed outer step."""

    def loader_states(self) -> dict[int, dict[int, Any]]:
        """Return shard -> batch count -> dataloader state, for a checkpoint."""
        return {}

    def lone_position(self) -> Any:
        """Return the state of ``local_text`` in a replica without peers, or None."""
        return self._dataloader.state_dict() if self.reads_local_text and self.shared_batches is None else None

    @property
    def reads_local_text(self) -> bool:
        return isinstance(self._dataloader, LocalTextDataLoader)

    def loader_states_for_peers(self) -> dict[int, dict[int, Any]]:
        """Return the ``loader_states`` of the shards that this replica reads."""
        return {}

    @property
    def shared_batches(self) -> ShardReader | None:
        """The batches of the replica's shards, if it has peers."""
        return None

    @property
    def drawn(self) -> int:
        """Batches that were drawn from the replica's own shard."""
        return 0

    @property
    def first_batch(self) -> int:
        """Batches of the window's shard before this window."""
        return 0

    @property
    def committed_batches(self) -> list[int]:
        """Shard -> batches in the global parameters."""
        return []

    @property
    def skipped_batches(self) -> int:
        """Those of ``committed_batches`` that were skipped."""
        return 0

    @property
    def ended(self) -> bool:
        """Whether all batches of all shards are in the global parameters."""
        return self._has_ended


class SharedData(ReplicaData):
    """The data of a replica with peers, which reads its own shard and those of absent replicas.

    Args:
        drawn: batches of the replica's shard before the position of ``dataloader``.
    """

    def __init__(
        self, dataloader: Any, loaders: ShardLoaders, context: ReplicaContext, consumed: CommittedBatches, drawn: int
    ) -> None:
        super().__init__(dataloader, loaders)
        self._context = context
        self.consumed = consumed
        iterate = functools.partial(loaders.iterate, context.replica)
        own = ShardBatches(dataloader, drawn, context.positions.of(context.replica), context.replica, iterate)
        self.batches = ShardReader(own, consumed, self._take_over, context.positions)
        self._trained: list[int] = []
        """``ShardReader.trained`` of the loaded checkpoint. Only those of 0.2.0 and later have it."""

    def _take_over(self, shard: int) -> ShardBatches:
        if self._context.rank == 0:
            self._context.report(ShardOpened(**self._context.ids(), shard=shard))
        return self.loaders.batches(shard)

    def parts(self) -> list[StatePart]:
        own = StateScope.OWN_COPY | StateScope.CHECKPOINT
        return [
            StatePart(
                "batches",
                StateScope.ALL,
                self.consumed.state_dict,
                self.consumed.load_state_dict,
                is_data_position=True,
            ),
            StatePart(
                "trained", StateScope.CHECKPOINT, self.batches.trained, self._load_trained, is_data_position=True
            ),
            replace(attribute("uncounted", own, self.batches, "uncounted_steps"), is_data_position=True),
            pickled("data", StateScope.OWN_COPY, self.batches.state_dict, self.batches.load_state_dict),
        ]

    def _load_trained(self, trained: list[int]) -> None:
        self._trained = trained

    def give_back(self, replicas: Iterable[int]) -> None:
        for replica in replicas:
            self.consumed.owners.give_back(replica)

    def take_over_checkpoint(self, *, within_window: bool) -> None:
        self.batches.uncounted_steps = 0.0
        if within_window:
            self._trained = self.committed_batches

    def resume(self, checkpoint: Path, outer_step: int, *, within_window: bool) -> None:
        # A replica that fails before its next outer step resumes from here.
        self.report_position(outer_step, self.batches.own.position())
        loader_states = read_positions(checkpoint, dist.get_rank())
        known = self._context.positions
        for shard, positions in loader_states.items():
            known.learn({shard: {**known.of(shard), **positions}})
        self.batches.resume(loader_states, self._trained, within_window=within_window)

    def train(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        deque(self._skip_ahead(self.batches), maxlen=0)
        train_step(self.batches)

    def bookmark(self) -> Callable[[], None]:
        shard = self.batches.present
        return functools.partial(shard.return_to, shard.position())

    def skip(self, batches: int) -> None:
        self.consumed.skip_until = [count + batches for count in self.consumed.counts]

    def _skip_ahead(self, batches: Iterator[Any]) -> Iterator[DataPosition]:
        shard = self.batches.present
        if (count := self.consumed.skip_until[shard.shard] - shard.drawn) > 0:
            yield from self.loaders.skip(batches, count, shard.position(), lambda: shard.position().state)

    def next_batches(self, count: int) -> tuple[int, range]:
        present = self.batches.present
        first = max(present.drawn, self.consumed.skip_until[present.shard])
        has_ended = present.ended or self.consumed.ended[present.shard]
        return present.shard, range(first, first if has_ended else first + count)

    def report_skipped(self, end: DataPosition, reason: str) -> None:
        """Report the uncommitted batches of the present shard up to a position as skipped."""
        first = self.consumed.counts[end.shard]
        loader_states = self.batches.present.loader_states
        known = loader_states[max((count for count in loader_states if count <= first), default=min(loader_states))]
        self.loaders.report_skipped_batches(DataPosition(shard=end.shard, drawn=first, state=known), end, reason)

    def report_position(self, outer_step: int, position: DataPosition) -> None:
        self.batches.present.remember(position)
        self._context.report(
            OuterStepCommitted(
                **self._context.ids(),
                outer_step=outer_step,
                shard=position.shard,
                batches=position.drawn,
                data=position.state,
                lineage=self.consumed.lineage,
            )
        )

    def begin_window(self) -> None:
        with self._context.progress.waiting(category=TimeCategory.SAVING):  # it may have to open a dataset and seek
            self.batches.begin_window()

    def loader_states(self) -> dict[int, dict[int, Any]]:
        return self.batches.loader_states()

    def loader_states_for_peers(self) -> dict[int, dict[int, Any]]:
        return {
            shard: loader_states for shard, loader_states in self.loader_states().items() if self.consumed.reads(shard)
        }

    @property
    def shared_batches(self) -> ShardReader:
        return self.batches

    @property
    def drawn(self) -> int:
        return self.batches.own.drawn

    @property
    def first_batch(self) -> int:
        return self.batches.present.began

    @property
    def committed_batches(self) -> list[int]:
        return list(self.consumed.counts)

    @property
    def skipped_batches(self) -> int:
        return self.consumed.skipped
