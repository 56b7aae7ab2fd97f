"""A rank's dataloaders for the shards of the data, and wrappers that end a validation on all ranks together."""

from __future__ import annotations

import functools
import itertools
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from monarch_titan import upstream
from monarch_titan.control.events import BatchesSkipped, DataWarning, RowsLeftOut
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.data_position import DataPosition, ShardBatches
from monarch_titan.rank.progress import TrainingPhase
from monarch_titan.rank.randomness import random_state, set_random_state
from monarch_titan.rank.tensors import on_all_ranks
from monarch_titan.titan.contract import BuildShard
from monarch_titan.titan.text.local_text import places_between
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.batches.batch_feed import BatchDraws

logger = logging.getLogger(__name__)

SHOWN_ROWS = 3
"""Number of skipped rows per report for which the reason is included."""


@dataclass(frozen=True, slots=True)
class WrappedConfig:
    """A wrapper of a dataloader configuration, whose options remain readable."""

    config: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "config"), name)


class ShardLoaders:
    """Opens a rank's dataloaders for shards of the data, and reports the rows that they skip.

    Args:
        iterate: returns TorchTitan's iterator over the batches of a dataloader.
    """

    def __init__(
        self, build: BuildShard, iterate: Callable[[Any], Iterator[Any]], context: ReplicaContext, shards: int = 1
    ) -> None:
        self._build = build
        self._iterate = iterate
        self._context = context
        self._shards = shards
        self._texts: list[Any] = []
        """The datasets of the ``local_text`` loaders."""

    def open(self, shard: int) -> Any:
        """Return a new dataloader for a shard."""
        context = self._context
        with upstream.sampling_shard(shard, self._shards):
            loader = self._build(shard)
        if isinstance(loader, LocalTextDataLoader):
            loader.texts.crash_marker_folder = Path(context.dump_folder, "reading", f"rank_{context.rank}")
            share_damage(loader, Path(context.dump_folder).parent)
            self._texts.append(loader.texts)
        return loader

    def iterate(self, shard: int, loader: Any) -> Iterator[Any]:
        """Return the batches of a shard's dataloader, which may create a sampler for each epoch."""
        batches = self._iterate(loader)

        def draw() -> Any:
            with upstream.sampling_shard(shard, self._shards):
                return next(batches)

        return BatchDraws(draw)

    def batches(self, shard: int) -> ShardBatches:
        """Open a further shard without changing the random state."""
        random = random_state()
        batches = ShardBatches(self.open(shard), shard=shard, iterate=functools.partial(self.iterate, shard))
        set_random_state(random)
        return batches

    def skip(
        self, batches: Iterator[Any], count: int, start: DataPosition, state: Callable[[], Any]
    ) -> Iterator[DataPosition]:
        """Read batches without training them, yield the position after each, and report them, also if the data ends.

        Args:
            state: returns the state of their dataloader.
        """
        end = start
        try:
            with self._context.progress.waiting(TrainingPhase.PAUSE):
                for _ in itertools.islice(batches, count):
                    end = DataPosition(shard=start.shard, drawn=end.drawn + 1, state=state())
                    yield end
        finally:
            if end is not start:
                self.report_skipped_batches(start, end, "monarch.skip_data")

    def report_skipped_batches(self, start: DataPosition, end: DataPosition, reason: str) -> None:
        """Report the batches between two positions of a shard. Every rank also logs the places of its own."""
        places = places_between(self._texts[0], start.state, end.state) if self._texts else []
        logger.warning("skipped batches %d to %d of shard %d: %s", start.drawn, end.drawn - 1, end.shard, places)
        if self._context.rank == 0:
            batches = {"shard": end.shard, "first_batch": start.drawn, "batches": end.drawn - start.drawn}
            self._context.report(BatchesSkipped(replica=self._context.replica, reason=reason, places=places, **batches))

    def report_skipped_rows(self, *, at_end: bool = False) -> None:
        """Report unusable rows of the data, and warnings about others, to the controller."""
        for texts in self._texts:
            for reason, where in texts.warnings.take().items():
                self._context.report(DataWarning(reason=reason, where=where))
            if not (at_end or texts.left_out.should_report()):
                continue
            rows, more = texts.left_out.take()
            if rows:
                why = [texts.why(row) for row in rows[:SHOWN_ROWS]]
                self._context.report(RowsLeftOut(replica=self._context.replica, rows=rows, more=more, why=why))


def first_batch(loader: Any, run: Path) -> Any:
    """Return the first batch of a dataloader, or None, and close the dataloader.

    All replicas and spares of the ``run`` share their record of the documents that crash this call.
    """
    if isinstance(loader, LocalTextDataLoader):
        loader.texts.crash_marker_folder = run / "reading" / f"rank_{torch.distributed.get_rank()}"
    batch = next(iter(loader), None)
    getattr(loader, "close", lambda: None)()
    return batch


@dataclass(frozen=True, slots=True)
class LockstepBatches:
    """Batches that end as soon as any rank runs out. A rank that continued alone would hang in a collective."""

    batches: Any
    device: torch.device

    def __iter__(self) -> Iterator[Any]:
        for batch in self.batches:
            if not on_all_ranks(True, self.device):
                return
            yield batch
        on_all_ranks(False, self.device)

    def close(self) -> None:
        """Close the dataloader. Only a validator whose dataloaders have this method calls it."""
        self.batches.close()


@dataclass(frozen=True, slots=True)
class LockstepConfig(WrappedConfig):
    """A dataloader configuration that wraps its dataloader in ``LockstepBatches``."""

    device: torch.device

    def build(self, **runtime: Any) -> LockstepBatches:
        return LockstepBatches(self.config.build(**runtime), self.device)


def share_damage(loader: Any, run: Path) -> None:
    """Let a new dataloader count the damaged files that any rank of the run has met."""
    if isinstance(loader, LocalTextDataLoader):
        loader.texts.share_damage(run / "reading" / "damaged")
