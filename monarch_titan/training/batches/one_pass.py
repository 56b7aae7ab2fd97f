"""Data that ends, within one replica. Its ranks have different amounts of it, but must all take the same steps.

With ``local_text``, a rank pads its last sample and its last batch, and then draws batches of padding. The data ends at
the first step for which no rank has any. Padding has no labels, so it has no weight in the loss or the experts' load.

Other dataloaders cannot be padded, so their data ends with the first rank that has none.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import Callable, Generator, Iterator
from typing import Any

import torch
import torch.distributed as dist

from monarch_titan.control.events import DataLeft, StepPadded
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import rank_count
from monarch_titan.titan import bases
from monarch_titan.titan.text_loader import LocalTextDataLoader

logger = logging.getLogger(__name__)

OWN_BATCHES = (
    "gives batches with other parts than those of local_text, which cannot be padded, so one pass would end with the "
    "shortest rank: add those parts in the trainer or the model, or set dataloader.infinite = true"
)


def with_last_pieces(loader: Any) -> Any:
    """Let a new dataloader keep the tokens at the end of its data. Call it before the dataloader has workers."""
    if isinstance(loader, LocalTextDataLoader):
        loader.texts.pad_last_pieces()
    return loader


class OnePass:
    """Pads the batches of one rank, and ends them together with those of the replica's other ranks.

    Args:
        context: None under torchrun.
        step_batches: returns the number of batches that a rank draws for the present step.
        sharing: the number of ranks that read the same batches.
        may_pad: False if a user's code has to see the end of each rank's dataloader.
        refuse: ends the run because of a user's method.
    """

    def __init__(
        self,
        context: ReplicaContext | None,
        clock: StepClock,
        device: torch.device,
        step_batches: Callable[[], int],
        sharing: int,
        *,
        may_pad: bool,
        refuse: Callable[[str, str], None],
    ) -> None:
        self._reporter = context if context is not None and context.rank == 0 else None
        self._clock = clock
        self._device = device
        self._step_batches = step_batches
        self._sharing = sharing
        self._may_pad = may_pad
        self._refuse = refuse
        self._has_stock_batches = True
        """False once a subclass of ``local_text`` has given a batch with other parts."""
        self._has_data = True
        """Whether this rank's newest batch is from its dataloader."""
        self._own_padding = 0
        """The tokens of padding in that batch."""
        self._drawn = 0
        """Batches since the end of the last step."""
        self._place = 0, 0
        """The shard of the step in progress, and the number of its first batch."""
        self._padding = 0
        """The replica's tokens of padding in that step."""
        self._idle_ranks = 0
        self._reported_idle_ranks = 0
        self._unlogged_padding = 0

    def pads(self, loader: Any) -> bool:
        """Return whether a dataloader's batches are padded."""
        return self._may_pad and isinstance(loader, LocalTextDataLoader) and self._has_stock_batches

    def padded(self, loader: Any, batches: Iterator[Any]) -> Iterator[Any]:
        """Return a dataloader's batches without an end, if it can be padded.

        The ranks do not wait for each other here, so each can seek by itself.
        """
        return self._with_padding(loader, batches) if self.pads(loader) else batches

    def _with_padding(self, loader: Any, batches: Iterator[Any]) -> Iterator[Any]:
        loader.stays_at_end = True
        for batch in batches:
            if not loader.can_fill(batch):
                if rank_count() > self._sharing:
                    self._refuse(f"{type(loader).__name__}.__iter__", OWN_BATCHES)
                # The only reader has no other rank to wait for, so it needs no padding.
                self._has_stock_batches = loader.stays_at_end = False
                yield from itertools.chain([batch], batches)
                return
            yield self._filled(loader, batch)
        while True:
            yield self._filled(loader, None)

    def _filled(self, loader: Any, batch: Any) -> Any:
        self._has_data = batch is not None
        filled, self._own_padding = loader.filled(batch)
        return filled

    def epoch(self, loader: Any, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches of a run's only shard. Afterwards, a user's loop may begin another epoch."""
        yield from self.in_lockstep(self.padded(loader, batches))
        if self.pads(loader):
            loader.stays_at_end = False

    def own_batch(self, draw: Callable[[], Any]) -> Any:
        """Draw a batch outside ``in_lockstep``, where nothing would end the padding. Raises DataExhausted instead."""
        self._has_data = True
        batch = draw()
        if not self._has_data:
            raise bases.Trainer.DataExhausted
        return batch

    def in_lockstep(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield batches until the replica's data ends. All ranks iterate together."""
        while True:
            batch = self._draw(batches)
            sums = torch.tensor([batch is None, batch is not None and self._has_data, self._own_padding])
            if rank_count() > 1:
                dist.all_reduce(sums := sums.to(self._device))
            exhausted, readers, padding = sums.tolist()
            is_within_step = self._drawn % self._step_batches() > 0
            if exhausted and (readers or is_within_step):
                self._report_data_left()
            if exhausted or not (readers or is_within_step):
                self._drawn = 0
                return
            if not is_within_step:
                self._padding = 0
                self._idle_ranks = rank_count() - readers
            self._padding += padding // self._sharing
            self._drawn += 1
            yield batch

    def _draw(self, batches: Iterator[Any]) -> Any:
        self._has_data = True
        self._own_padding = 0
        try:
            return next(batches, None)
        except bases.Trainer.DataExhausted:
            return None

    @contextlib.contextmanager
    def step(self, loader: Any, shard: int, first_batch: int) -> Generator[None]:
        """Enclose a step. If the data ends in it, no other epoch follows, not even after a resume."""
        self._place = shard, first_batch
        try:
            yield
        except bases.Trainer.DataExhausted:
            if self.pads(loader):
                loader.stays_at_end = True
            raise
        finally:
            self._drawn = 0

    # Reports to the controller ----------------------------------------------------------------------------------------

    def report_step(self, *, is_idle: bool) -> None:
        """Report a step's padding before the step can commit. ``is_idle``: the replica's shard has ended."""
        tokens = 0 if is_idle else self._padding
        idle_ranks = rank_count() if is_idle else self._idle_ranks
        self._padding = 0
        self._unlogged_padding += tokens
        if self._reporter is not None and (tokens or idle_ranks != self._reported_idle_ranks):
            self._reported_idle_ranks = idle_ranks
            shard, first_batch = self._place
            event = StepPadded(
                replica=self._reporter.replica,
                step=self._clock.step,
                shard=shard,
                first_batch=first_batch,
                tokens=tokens,
                idle_ranks=idle_ranks,
            )
            self._reporter.report(event)

    def take_unlogged_padding(self) -> int:
        """Return the reported tokens of padding since the last call."""
        tokens = self._unlogged_padding
        self._unlogged_padding = 0
        return tokens

    def _report_data_left(self) -> None:
        logger.warning("some data is left: its batches do not fill a step on all ranks")
        if self._reporter is not None:
            self._reporter.report(DataLeft(replica=self._reporter.replica))
