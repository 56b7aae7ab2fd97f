"""Conditions that others bring about, tasks that are ended as a whole, calls that may fail, and errors in a line."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from collections.abc import Awaitable, Callable, Generator, Iterable
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")

# A replica that is told something answers at once or is failing.
TELL_SECONDS = 5.0

TOGETHER_SECONDS = 0.01
"""Changes that come this soon after others are looked at together: in an outer step of a thousand ranks each of them
tells of several, and each of hundreds of waiters would look at each."""


class ConditionSignal:
    """Wakes whoever waits for a condition that others bring about."""

    def __init__(self) -> None:
        self._next = asyncio.Event()
        self._woken = -TOGETHER_SECONDS
        self._planned = False

    def notify(self) -> None:
        """Have every waiter look again: at once, or where all have just done so, very soon."""
        if self._planned:
            return
        loop = asyncio.get_running_loop()
        if (due := self._woken + TOGETHER_SECONDS) <= loop.time():
            self._wake(loop.time())
        else:
            self._planned = True
            loop.call_at(due, self._wake, due)

    def _wake(self, now: float) -> None:
        self._woken, self._planned = now, False
        self._next.set()
        self._next = asyncio.Event()

    async def until(self, condition: Callable[[], bool], within: float | None = None) -> bool:
        """True as soon as the condition holds, False when it does not after ``within`` seconds."""
        try:
            async with asyncio.timeout(within):
                while not condition():
                    await self._next.wait()
        except TimeoutError:
            return condition()  # it may have come about in the same turn of the loop
        return True


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks and return when all have ended, however they did."""
    for task in tasks:
        task.cancel()
    await finish_uncancelled(asyncio.gather(*tasks, return_exceptions=True))


async def finish_uncancelled(work: Awaitable[object]) -> None:
    """Await what must not be cut short: a cancellation is raised when it has ended."""
    future, cancelled = asyncio.ensure_future(work), None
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
def outside_loops() -> Generator[None]:
    """Where a loop runs already, as in a notebook, have it wait, so that another one can run in its thread."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        yield
        return
    task, woken = asyncio.current_task(), signal.set_wakeup_fd(-1)
    if task is not None:
        asyncio.tasks._leave_task(loop, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio.tasks._enter_task(loop, task)
        signal.set_wakeup_fd(woken)


async def alongside(run: Awaitable[T], endless: Awaitable[None]) -> T:
    """What ``run`` returns; raises what ends the endless one, without which it would wait for ever."""
    task, other = asyncio.ensure_future(run), asyncio.ensure_future(endless)
    try:
        await asyncio.wait([task, other], return_when=asyncio.FIRST_COMPLETED)
        if other.done():
            other.result()
        return task.result()
    finally:
        await cancel(task, other)


async def broadcast(calls: Iterable[Awaitable[None]]) -> None:
    """Await calls to replicas. One that cannot be told is failing, and its supervision sees why."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TELL_SECONDS):
            await asyncio.gather(*calls, return_exceptions=True)


def start(call: Callable[[], T], name: str | None = None) -> Future[T]:
    """Have a thread make a call that takes long. Unlike an executor's, it does not keep the process from ending."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:  # noqa: BLE001 (raised where it is waited for)
            result.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return result


async def on_a_thread(call: Callable[[], T]) -> T:
    """What a call returns that takes long."""
    return await asyncio.wrap_future(start(call))
