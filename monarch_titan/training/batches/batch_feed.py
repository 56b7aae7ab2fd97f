"""The iterator that a trainer holds, and the batches behind it.

A recovery moves the dataloader, and a replica may read the shard of an absent one. So the trainer's iterator only
forwards to the present source of batches. A user's loop or step may then wrap it, or draw from it at any time.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from monarch_titan import upstream
from monarch_titan.rank.progress import ProgressTracker
from monarch_titan.runtime.assignments import replaced
from monarch_titan.titan import bases


@dataclass(frozen=True, slots=True)
class BatchDraws:
    """An iterator that calls a function for each batch. Unlike a generator, it outlives an exception."""

    draw: Callable[[], Any]

    def __iter__(self) -> BatchDraws:
        return self

    def __next__(self) -> Any:
        return self.draw()

    def close(self) -> None:
        """Do nothing. TorchTitan's generator has this method."""


@dataclass(slots=True)
class EarlyRead:
    """Batches that were read straight from the dataloader, before a loop had shown that it begins."""

    state: Any
    """The dataloader's, before them."""
    count: int = 0


class BatchFeed:
    """Connects a trainer's iterator with the dataloaders of its rank.

    Args:
        generate: the trainer's own ``batch_generator``.
        open_iterator: wraps the creation of a dataloader's iterator. It gets the dataloader, and the function that
            creates it.
        around_draw: wraps each of the trainer's requests for a batch. Its argument is the function that draws it.
    """

    def __init__(
        self,
        generate: Callable[..., Iterator[Any]],
        progress: ProgressTracker,
        open_iterator: Callable[[Any, upstream.MakeIterator], Iterator[Any]],
        around_draw: Callable[[Callable[[], Any]], Any],
    ) -> None:
        self._generate = generate
        self._progress = progress
        self._open_iterator = open_iterator
        self._around_draw = around_draw
        self._make: Callable[[Any], Iterator[Any]] = generate
        """Repeats the trainer's last request for an iterator, with any dataloader."""
        self._uses_generator = False
        self._source: Iterator[Any] | None = None
        self._open_own: Callable[[], object] = lambda: None
        self.early: EarlyRead | None = None
        """Those of the newest iterator."""
        self._newest: Iterator[Any] = iter(())
        # A user's generator may ask for its iterator only at its first draw, when the step already holds ``own``.
        self.own: Iterator[Any] = BatchDraws(lambda: next(self._newest))
        """The batches of the trainer's dataloader, for a replica without peers."""

    def generator(self, dataloader: Any, *arguments: Any, **keywords: Any) -> Iterator[Any]:
        """Answer the trainer's call of ``batch_generator`` with its dataloader."""
        self._uses_generator = True
        return self._hand_out(dataloader, lambda loader: self._generate(loader, *arguments, **keywords))

    def serving(self, dataloader: Any, has_begun: Callable[[], bool]) -> contextlib.AbstractContextManager[None]:
        """Also answer ``iter(dataloader)`` during a block, for a user's loop.

        Until ``has_begun``, a batch may be a mere look at the data, even of one rank, and comes from the dataloader.
        """

        def iterator(make: upstream.MakeIterator) -> Iterator[Any]:
            if self._uses_generator:
                return make()
            batches = self._hand_out(dataloader, functools.partial(_until_exhausted))  # a new request
            plain = functools.cache(make)

            def draw() -> Any:
                if has_begun():
                    return _next_or_stop(batches)
                self.early = self.early or EarlyRead(copy.deepcopy(dataloader.state_dict()))
                self.early.count += 1
                return next(plain())

            return BatchDraws(draw)

        return upstream.iterating_with(dataloader, iterator)

    def _hand_out(self, dataloader: Any, make: Callable[[Any], Iterator[Any]]) -> Iterator[Any]:
        self._make = make
        self.early = None
        self._open_own, own = self._reader(dataloader)
        self._newest = own
        return BatchDraws(lambda: self._around_draw(lambda: next(self._source or own)))

    def discard(self, count: int) -> None:
        """Draw batches that the trainer already has."""
        for _ in range(count):
            next(self._source or self.own)

    def read(self, loader: Any) -> Iterator[Any]:
        """Return the batches of a dataloader. They begin anew when the trainer asks for a new iterator."""
        return self._reader(loader)[1]

    def open(self) -> None:
        """Make the deferred call of the trainer's ``batch_generator``, if the trainer has asked for an iterator.

        Call this once the trainer's dataloader is at the right position.
        """
        if self._source is None:
            self._open_own()

    def _reader(self, loader: Any) -> tuple[Callable[[], object], Iterator[Any]]:
        open_iterator = functools.partial(self._open_iterator, loader)

        @functools.lru_cache(maxsize=1)
        def batches(make: Callable[[Any], Iterator[Any]]) -> Iterator[Any]:
            with upstream.iterating_with(loader, open_iterator):
                return self._progress.loading(make(loader))

        def draw() -> Any:
            with upstream.iterating_with(loader, open_iterator):
                return next(batches(self._make))

        return lambda: batches(self._make), BatchDraws(draw)

    def follow(self, source: Iterator[Any] | None) -> None:
        """Draw from ``source`` from now on, or else from the trainer's dataloader."""
        self._source = source

    def drawing_from(self, source: Iterator[Any]) -> contextlib.AbstractContextManager[None]:
        """Draw from the batches of one step during a block."""
        return replaced(self, _source=source)


def _until_exhausted(loader: Any) -> Iterator[Any]:
    yield from loader
    raise bases.Trainer.DataExhausted


def _next_or_stop(batches: Iterator[Any]) -> Any:
    try:
        return next(batches)
    except bases.Trainer.DataExhausted:
        raise StopIteration from None
