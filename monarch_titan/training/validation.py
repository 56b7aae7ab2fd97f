"""The data of a validation: its division among replicas, its common end on all ranks, and the count of its tokens."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from monarch_titan.titan.contract import TitanOptions
from monarch_titan.training.data_shards import LockstepConfig, WrappedConfig
from monarch_titan.training.sync.quorum import ReplicaManager


def divide_validation(
    validator: Any,
    options: TitanOptions,
    manager: ReplicaManager | None,
    count: Callable[[Any], int],
    device: torch.device,
) -> ValidationTokens | None:
    """Wrap a validator's data. With ``manager``, each member of a quorum validates a share, whose tokens are counted.

    Args:
        count: returns the tokens of a batch that count in the loss.
    """
    if not hasattr(validator, "dl_config"):  # a user's validator that reads its data in its own way
        return None
    sharded = manager is not None
    if sharded:
        validator.dl_config = QuorumShardedConfig(validator.dl_config, manager)
    if options.validation_steps == -1:
        validator.dl_config = LockstepConfig(validator.dl_config, device)
    if not (sharded and type(validator).__module__.startswith("torchtitan.components.")):
        return None
    tokens, metrics = (
        ValidationTokens(count, dist.get_world_size() // options.dp_ranks, device),
        validator.metrics_processor,
    )
    validator.dl_config = CountedConfig(validator.dl_config, tokens)
    metrics.log_validation = tokens.before(metrics.log_validation)
    return tokens


@dataclass(frozen=True, slots=True)
class QuorumShardedConfig(WrappedConfig):
    """A dataloader configuration that splits the data across the members of the last quorum."""

    manager: ReplicaManager

    def build(self, *, dp_world_size: int, dp_rank: int, **runtime: Any) -> Any:
        replica, replicas = self.manager.rank_and_size
        rank = dp_world_size * replica + dp_rank
        return self.config.build(dp_world_size=dp_world_size * replicas, dp_rank=rank, **runtime)


class ValidationTokens:
    """Counts the tokens in a replica's validation loss, which TorchTitan's validator does not tell.

    Args:
        copies: the number of ranks that read the same batches.
    """

    def __init__(self, count: Callable[[Any], int], copies: int, device: torch.device) -> None:
        self._count, self._copies, self._device = count, copies, device
        self._own = 0
        self.total = 0
        """The replica's tokens in its last validation."""

    def counting(self, loader: Any) -> Iterator[Any]:
        """Yield the batches of one validation."""
        self._own = 0
        for batch in loader:
            self._own += self._count(batch)
            yield batch

    def before(self, log: Callable[..., None]) -> Callable[..., None]:
        """Wrap TorchTitan's ``log_validation``, which all ranks call, so that ``total`` is known when it logs."""

        def add_and_log(*arguments: Any, **keywords: Any) -> None:
            dist.all_reduce(tokens := torch.tensor(self._own, device=self._device))
            self.total = int(tokens) // self._copies
            log(*arguments, **keywords)

        return add_and_log


@dataclass(frozen=True, slots=True)
class CountedConfig(WrappedConfig):
    """A dataloader configuration whose batches are counted."""

    tokens: ValidationTokens

    def build(self, **runtime: Any) -> _CountedBatches:
        return _CountedBatches(self.config.build(**runtime), self.tokens)


@dataclass(frozen=True, slots=True)
class _CountedBatches:
    batches: Any
    tokens: ValidationTokens

    def __iter__(self) -> Iterator[Any]:
        return self.tokens.counting(self.batches)

    def close(self) -> None:
        self.batches.close()
