"""The dataloader of a replica: that of its shard, which it is told when it has a place.

Data that ends, on all ranks of a replica at one step: whoever went on alone would wait for the others for ever.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.titan.port import BuildShard
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.tensors import on_all_ranks

if TYPE_CHECKING:
    from monarch_titan.training.quorum import ReplicaManager


@dataclass(frozen=True, slots=True)
class SharedConfig:
    """Builds a replica's share of what a dataloader's configuration builds: as many shares as the last quorum had
    members."""

    config: Any
    manager: ReplicaManager

    def build(self, *, dp_world_size: int, dp_rank: int, **runtime: Any) -> Any:
        replica, replicas = self.manager.rank_and_size
        rank = dp_world_size * replica + dp_rank
        return self.config.build(dp_world_size=dp_world_size * replicas, dp_rank=rank, **runtime)


def open_shard(build: BuildShard, context: ReplicaContext, shard: int) -> Any:
    """Build this rank's dataloader for a shard. Text datasets are registered, so that skipped rows are reported."""
    loader = build(shard)
    if isinstance(loader, LocalTextDataLoader):
        loader.texts.reading_in = Path(context.dump_folder, "reading", f"rank_{context.rank}")
        context.texts.append(loader.texts)
    return loader


@dataclass(frozen=True, slots=True)
class LockstepBatches:
    """Batches for as long as every rank has one."""

    batches: Iterable[Any]
    device: torch.device

    def __iter__(self) -> Iterator[Any]:
        for batch in self.batches:
            if not on_all_ranks(True, self.device):
                return
            yield batch
        on_all_ranks(False, self.device)


@dataclass(frozen=True, slots=True)
class LockstepConfig:
    """Builds what a dataloader's configuration builds, to be read together."""

    config: Any
    device: torch.device

    def build(self, **runtime: Any) -> LockstepBatches:
        return LockstepBatches(self.config.build(**runtime), self.device)
