"""Dataloader wrappers that split the data across replicas and end it on all ranks at the same step."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.titan.contract import BuildShard
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.tensors import on_all_ranks

if TYPE_CHECKING:
    from monarch_titan.training.sync.quorum import ReplicaManager


@dataclass(frozen=True, slots=True)
class _WrappedConfig:
    """A wrapper of a dataloader configuration, whose options remain readable."""

    config: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "config"), name)


@dataclass(frozen=True, slots=True)
class QuorumShardedConfig(_WrappedConfig):
    """A dataloader configuration that splits the data across the members of the last quorum."""

    manager: ReplicaManager

    def build(self, *, dp_world_size: int, dp_rank: int, **runtime: Any) -> Any:
        replica, replicas = self.manager.rank_and_size
        rank = dp_world_size * replica + dp_rank
        return self.config.build(dp_world_size=dp_world_size * replicas, dp_rank=rank, **runtime)


def open_shard(build: BuildShard, context: ReplicaContext, shard: int) -> Any:
    """Build this rank's dataloader for a shard. Text datasets are registered, so that skipped rows are reported."""
    loader = build(shard)
    if isinstance(loader, LocalTextDataLoader):
        loader.texts.crash_marker_folder = Path(context.dump_folder, "reading", f"rank_{context.rank}")
        context.texts.append(loader.texts)
    return loader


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
class LockstepConfig(_WrappedConfig):
    """A dataloader configuration that wraps its dataloader in ``LockstepBatches``."""

    device: torch.device

    def build(self, **runtime: Any) -> LockstepBatches:
        return LockstepBatches(self.config.build(**runtime), self.device)
