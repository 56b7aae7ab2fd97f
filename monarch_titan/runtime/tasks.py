"""asyncio helpers: wait for a condition, cancel tasks and wait for them to end, run a call on a thread."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import threading
from collections.abc import Awaitable, Callable, Generator, Iterable
from concurrent.futures import Future
from typing import Any, TypeVar

from monarch_titan.runtime.timeouts import TELL_SECONDS

T = TypeVar("T")


COALESCE_SECONDS = 0.01
"""Notifications within this interval are coalesced. In an outer step each of a thousand ranks reports several changes,
and every change would otherwise wake hundreds of waiters."""


class ConditionSignal:
    """Wakes tasks that wait for a condition on shared state."""

    def __init__(self) -> None:
        self._next = asyncio.Event()
        self._woken = -COALESCE_SECONDS
        self._scheduled = False

    def notify(self) -> None:
        """Wake all waiters to recheck their conditions: now, or after a short delay if they were just woken."""
        if self._scheduled:
            return
        loop = asyncio.get_running_loop()
        if (due := self._woken + COALESCE_SECONDS) <= loop.time():
            self._wake(loop.time())
        else:
            self._scheduled = True
            loop.call_at(due, self._wake, due)

    def _wake(self, now: float) -> None:
        self._woken = now
        self._scheduled = False
        self._next.set()
        self._next = asyncio.Event()

    async def next(self, within: float) -> None:
        """Wait for the next notification, or for ``within`` seconds, which may be infinite."""
        event = self._next
        await self.until(event.is_set, None if math.isinf(within) else within)

    async def until(self, condition: Callable[[], bool], within: float | None = None) -> bool:
        """Return True as soon as the condition holds, or False after ``within`` seconds."""
        try:
            async with asyncio.timeout(within):
                while not condition():
                    await self._next.wait()
        except TimeoutError:
            return condition()  # it may have become true in the same loop iteration
        return True


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks and wait for them to end, ignoring their results and exceptions."""
    for task in tasks:
        task.cancel()
    await finish_uncancelled(asyncio.gather(*tasks, return_exceptions=True))


async def finish_uncancelled(work: Awaitable[object]) -> None:
    """Await work that must not be interrupted. A cancellation is raised after the work has ended."""
    future = asyncio.ensure_future(work)
    cancelled = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancelled = error
    try:
        future.result()
    finally:
        if cancelled is not None:
            raise cancelled


@contextlib.contextmanager
def suspend_running_loop() -> Generator[None]:
    """Suspend the running event loop, such as a notebook's, so that another loop can run on this thread."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        loop = None
    if loop is None:  # not within ``except``, or the block's errors would be chained to that RuntimeError
        yield
        return
    task = asyncio.current_task()
    is_main_thread = threading.current_thread() is threading.main_thread()
    wakeup_fd = signal.set_wakeup_fd(-1) if is_main_thread else None
    if task is not None:
        asyncio.tasks._leave_task(loop, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio.tasks._enter_task(loop, task)
        if wakeup_fd is not None:
            signal.set_wakeup_fd(wakeup_fd)


async def alongside(run: Awaitable[T], background: Awaitable[None]) -> T:
    """Await ``run`` beside a background task that it depends on. An exception from either one propagates."""
    task = asyncio.ensure_future(run)
    other = asyncio.ensure_future(background)
    try:
        await asyncio.wait([task, other], return_when=asyncio.FIRST_COMPLETED)
        if other.done():
            other.result()
        return task.result()
    finally:
        await cancel(task, other)


async def first_result(*calls: Awaitable[T]) -> T:
    """Return the result of the call that ends first, the earlier argument in a tie, and cancel the others."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        await cancel(*tasks)


async def broadcast(calls: Iterable[Awaitable[None]]) -> None:
    """Await calls to replicas, ignoring errors: an unreachable replica is failing, and its supervisor reports it."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TELL_SECONDS):
            await asyncio.gather(*calls, return_exceptions=True)


def start(call: Callable[[], T], name: str | None = None) -> Future[T]:
    """Run a blocking call on a daemon thread, which unlike an executor's thread does not delay process exit."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:  # noqa: BLE001 (raised again by the future)
            result.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return result


async def run_in_thread(call: Callable[[], T]) -> T:
    """Run a blocking call on a thread and await its result."""
    return await asyncio.wrap_future(start(call))
