"""Inner steps on data that ends, in a run with several shards.

Shards end at different steps. A replica whose shard has ended takes empty steps, which advance its step count and
learning-rate schedule and have no weight. The next outer step commits the end of the shard with its position. The
replica then reads another shard that it owns, if one has data left, and the run ends with the last shard.
"""

from __future__ import annotations

import copy
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from monarch_titan.errors import ConfigError
from monarch_titan.training.state.healing import advance_schedule
from monarch_titan.training.sync.gradients import GradientSync, NoGradients
from monarch_titan.training.tensors import on_all_ranks

if TYPE_CHECKING:
    from monarch_titan.training.membership import Membership

TOO_LITTLE_DATA = "dataloader.infinite must be true if the data does not fill one step of a replica, got false."


class FiniteData:
    """Takes each inner step with data, or else without. All ranks of the replica call ``step`` together."""

    def __init__(self, membership: Membership) -> None:
        self._membership, self._trainer = membership, membership.trainer

    def step(self, train: Callable[[Iterator[Any]], None]) -> None:
        """Take one inner step with TorchTitan's ``train_step``, and set ``context.idle`` if it had no data."""
        context, batches = self._membership.context, self._membership.batches.present
        context.idle = batches.ended or self._membership.seen.ended[batches.shard]
        try:
            if not context.idle:
                start = batches.position()
                try:
                    train(context.progress.loading(self._in_lockstep(batches)))
                    return
                except self._trainer.DataExhausted:
                    batches.set_last_step(start)
                    context.idle = True
            self._empty_step(train)
        except NoGradients:
            advance_schedule(self._trainer)

    def _empty_step(self, train: Callable[[Iterator[Any]], None]) -> None:
        if not isinstance(sync := self._membership.sync, GradientSync):
            self._membership.context.progress.ignore_step()
            advance_schedule(self._trainer)
            return
        # Applying the peers' gradients takes a whole step of TorchTitan's, so any batch is trained with weight 0.
        weight, sync.weight = sync.weight, 0.0
        try:
            train(map(copy.deepcopy, itertools.repeat(self._filler)))
        finally:
            sync.weight = weight

    @functools.cached_property
    def _filler(self) -> Any:
        with self._membership.context.progress.waiting():
            batches = self._membership.open_shard(0)
        try:
            return next(self._in_lockstep(batches))
        except self._trainer.DataExhausted:
            raise ConfigError(TOO_LITTLE_DATA, option="dataloader.infinite") from None

    def _in_lockstep(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield batches until any rank has none. This is outside the dataloader, because ranks seek independently."""
        while True:
            try:
                batch = next(batches)
            except self._trainer.DataExhausted:
                batch = None
            if not on_all_ranks(batch is not None, self._trainer.device):
                raise self._trainer.DataExhausted
            yield batch
