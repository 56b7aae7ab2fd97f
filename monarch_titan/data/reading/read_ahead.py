"""Reads in a thread, so that the next batch is ready when a step ends."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from typing import TypeVar

T = TypeVar("T")

FIRST_DEPTH = 2


def read_ahead(items: Iterator[T], thread: Executor, most: int) -> Iterator[T]:
    """Yield items that a thread keeps ready. Each wait adds one, so their number grows to what a step takes at once.

    The caller stops at the last item, which it has to recognize.
    """
    coming: deque[Future[T]] = deque()
    depth = FIRST_DEPTH
    while True:
        if coming and not coming[0].done() and depth < most:
            depth += 1
        while len(coming) <= depth:
            coming.append(thread.submit(next, items))
        yield coming.popleft().result()
