"""Inner steps on data that ends, in a run with several shards.

Shards end at different steps. A replica whose shard has ended takes empty steps, which advance its step count and
learning-rate schedule and have no weight. The next outer step commits the end of the shard with its position. The
replica then reads another shard that it owns, if one has data left, and the run ends with the last shard.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.titan import bases
from monarch_titan.titan.text.local_text import data_layout
from monarch_titan.training.batches.data_shards import ShardLoaders
from monarch_titan.training.batches.one_pass import OnePass
from monarch_titan.training.batches.replica_data import SharedData, TrainStep

TOO_LITTLE_DATA = "dataloader.infinite must be true if the data does not fill one step of a replica, got false."
TOO_LITTLE_LEFT = (
    "the data that is left does not fill one step of a replica: add data, or set monarch.num_replicas and "
    "monarch.procs_per_host as they were."
)


class FiniteData(SharedData):
    """Takes each inner step with data, or else without. All ranks of the replica call ``train`` together.

    Args:
        sources: the configured sources of the data.
        loading_times: TorchTitan's seconds for each batch since it has last logged.
        runs_empty_steps: whether the trainer's step runs without data too. It has to apply the peers' gradients, or a
            user's code runs at every step.
    """

    def __init__(
        self,
        dataloader: Any,
        loaders: ShardLoaders,
        context: ReplicaContext,
        consumed: CommittedBatches,
        drawn: int,
        *,
        clock: StepClock,
        one_pass: OnePass,
        sources: list[Any],
        loading_times: list[float],
        runs_empty_steps: bool,
    ) -> None:
        super().__init__(dataloader, loaders, context, consumed, drawn)
        self._clock = clock
        self._one_pass = one_pass
        self._sources = sources
        self._runs_empty_steps = runs_empty_steps
        self._loading_times = loading_times

    def parts(self) -> list[StatePart]:
        sources = StatePart(
            "sources", StateScope.CHECKPOINT, self._fingerprint, self._compare_sources, is_data_position=True
        )
        return [*super().parts(), sources]

    def _fingerprint(self) -> str:
        """Return a text that changes when sources or files are added."""
        texts = getattr(self._dataloader, "texts", None)
        grown = [each.fingerprint for each in (texts.corpora if texts else ()) if each is not None and each.has_grown]
        # Before monarch-titan 0.7.0, a shard ended with its shortest rank, so the others may have data left.
        padded = " padded" if self._one_pass.pads(self._dataloader) else ""
        return repr(self._sources) + "".join(grown) + padded

    def _compare_sources(self, saved: str) -> None:
        if saved != self._fingerprint():  # shards that had ended may have new data
            self.consumed.reopen_shards()

    def resume(self, checkpoint: Path, outer_step: int, *, within_window: bool) -> None:
        if self.ended:
            self._clock.end_here(interrupted=False)
        super().resume(checkpoint, outer_step, within_window=within_window)

    def train(self, train_step: TrainStep, batches: Iterator[Any]) -> None:
        """Take one inner step, and set ``context.idle`` if it had no data."""
        context = self._context
        shard = self.batches.present
        context.idle = shard.ended or self.consumed.ended[shard.shard]
        if not context.idle:
            start = shard.position()
            batches = context.progress.loading(self._in_lockstep(shard))
            try:
                for position in self._skip_ahead(batches):
                    start = position
                train_step(batches)
                return
            except bases.Trainer.DataExhausted:
                shard.rewind_and_end(start)
                context.idle = True
        self._empty_step(train_step)

    def _empty_step(self, train_step: TrainStep) -> None:
        if self._runs_empty_steps:  # any batch will do, because it has no weight
            train_step(self._duplicates_of(self._filler))
        else:
            self._context.progress.ignore_step()
            self._clock.pass_step()

    def _duplicates_of(self, batch: Any) -> Iterator[Any]:
        while True:
            self._loading_times.append(0.0)  # TorchTitan divides by their number when it logs
            yield copy.deepcopy(batch)

    def begin_window(self) -> None:
        if self.ended and not any(self.consumed.counts) and not self._is_resharded:
            raise ConfigError(TOO_LITTLE_DATA, option="dataloader.infinite")
        super().begin_window()

    @property
    def ended(self) -> bool:
        return all(self.consumed.ended)

    @property
    def _is_resharded(self) -> bool:
        """Whether the shards hold only what earlier readers have left, which may be nothing."""
        return data_layout(self._dataloader) > 0

    @functools.cached_property
    def _filler(self) -> Any:
        with self._context.progress.waiting():
            batches = self.loaders.batches(0)
        try:
            return next(batches if self._one_pass.pads(self._dataloader) else self._in_lockstep(batches))
        except bases.Trainer.DataExhausted:
            message = TOO_LITTLE_LEFT if self._is_resharded else TOO_LITTLE_DATA
            raise ConfigError(message, option="dataloader.infinite") from None

    def _in_lockstep(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield batches until the shard ends. This is outside the dataloader, because ranks seek independently."""
        yield from self._one_pass.in_lockstep(batches)
        raise bases.Trainer.DataExhausted
