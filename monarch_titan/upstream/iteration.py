"""Hooks into a user's dataloader, which stays the same object of the same class. Each applies to one thread."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Generator, Iterator
from contextvars import ContextVar
from typing import Any, TypeAlias

MakeIterator: TypeAlias = Callable[[], Iterator[Any]]

_iteration: ContextVar[tuple[Any, Any, int]] = ContextVar("iteration", default=(None, None, 0))
"""A dataloader, its hook, and the process that has set them. A forked worker inherits the variable."""

_shard: ContextVar[tuple[int, int]] = ContextVar("shard", default=(0, 1))


@contextlib.contextmanager
def _setting(variable: ContextVar[Any], value: object) -> Generator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def iterating_with(
    loader: Any, hook: Callable[[MakeIterator], Iterator[Any]]
) -> contextlib.AbstractContextManager[None]:
    """Make ``iter(loader)`` return ``hook(make)`` in a block, where ``make()`` gives the loader's own iterator."""
    _wrap_iter(type(loader))
    return _setting(_iteration, (loader, hook, os.getpid()))


@functools.cache
def _wrap_iter(kind: Any) -> None:
    def hooked(self: Any) -> Iterator[Any]:
        loader, hook, process = _iteration.get()
        if loader is self and type(self) is kind and process == os.getpid():
            return hook(functools.partial(original, self))
        return original(self)

    with contextlib.suppress(AttributeError, TypeError):  # a sequence, or a built-in class
        original = kind.__iter__
        kind.__iter__ = functools.wraps(original)(hooked)


def sampling_shard(shard: int, shards: int) -> contextlib.AbstractContextManager[None]:
    """Make each ``DistributedSampler(dataset)`` that is created in the block shard over the ranks of all replicas.

    By default a sampler takes its rank and world size from ``torch.distributed``, which sees only one replica.
    """
    _wrap_sampler()
    return _setting(_shard, (shard, shards))


@functools.cache
def _wrap_sampler() -> None:
    import torch.distributed as dist
    from torch.utils.data import DistributedSampler

    original = DistributedSampler.__init__

    @functools.wraps(original)
    def sharded(self: Any, dataset: Any, num_replicas: Any = None, rank: Any = None, *rest: Any, **more: Any) -> None:
        shard, shards = _shard.get()
        if shards > 1 and num_replicas is None and rank is None:
            num_replicas = shards * dist.get_world_size()
            rank = shard * dist.get_world_size() + dist.get_rank()
        original(self, dataset, num_replicas, rank, *rest, **more)

    DistributedSampler.__init__ = sharded  # type: ignore[method-assign]
