"""Processes and threads in virtual time. One thread runs at a time, until it blocks, and the seed chooses the next.

``Scheduler.installed`` replaces the locks, threads, clocks and random bytes of the standard library, so the package
runs unchanged. Threads that the simulation has not started, such as those of pytest, keep the real ones.
"""

import _thread
import asyncio
import contextlib
import heapq
import itertools
import math
import queue
import random
import selectors
import threading
import time
import traceback
from unittest import mock

EPOCH = 1.8e9
"""``time.time`` at the start."""

SHORTEST_WAIT = 1e-7


class Unwinding(BaseException):
    """Raised in each thread that is left once the simulation is over, to free it."""


class Process:
    """Threads and timers that stop together. As after SIGKILL, no ``finally`` block of a killed process runs."""

    def __init__(self, scheduler, host=None):
        self.scheduler = scheduler
        self.host = host
        self.is_alive = True
        self.stopped_at = None
        """The time since which it is frozen or dead."""
        self.died_at = math.inf
        self.on_death = []
        self.held = []
        """What has become due while it was frozen."""

    def freeze(self):
        if self.stopped_at is None:
            self.stopped_at = self.scheduler.now

    def thaw(self):
        if self.is_alive:
            self.stopped_at = None
            while self.held:
                self.scheduler.enqueue(0.0, self, self.held.pop(0))

    def kill(self):
        if self.is_alive:
            self.is_alive = False
            self.died_at = self.scheduler.now
            self.freeze()
            for call in self.on_death:
                call()


class _Thread:
    """A real thread, which runs only while it has the turn."""

    def __init__(self, process):
        self.process = process
        self.turn = _thread.allocate_lock()
        self.turn.acquire()
        self.waits = 0
        """Counts its waits, to tell the wake-up calls of earlier ones."""


class Scheduler:
    """Decides what runs next. The thread that enters ``installed`` is the first thread of the simulation."""

    def __init__(self, seed):
        self.now = 0.0
        self.random = random.Random(seed)
        self.process = Process(self)
        """The process that runs."""
        self.errors = []
        """The tracebacks of exceptions that have ended a thread or a timer."""
        self._bytes = random.Random(seed).randbytes
        self._running = _Thread(self.process)
        self._threads = {}
        """The id of each real thread -> its ``_Thread``."""
        self._queue = []
        self._numbers = itertools.count()
        self._readings = itertools.count()
        self._unwinder = None

    def later(self, seconds, call, process=None):
        """Call a function that does not block, unless its process has died. Calls for one time keep their order."""
        self.enqueue(seconds, process, call)

    def spawn(self, process, call):
        """Run a function on a new thread of a process."""
        if self._unwinder is not None:
            raise Unwinding
        thread = _Thread(process)
        self._threads[_thread.start_new_thread(self._live, (thread, [call]))] = thread
        self.wake(thread)

    def sleep(self, seconds=None):
        """Give up the turn for some seconds, or until ``wake``."""
        if self._unwinder is not None:
            raise Unwinding
        me = self._running
        if seconds is not None:
            self.wake(me, max(seconds, SHORTEST_WAIT))
        if (following := self._advance()) is not me:
            following.turn.release()
            me.turn.acquire()
        if self._unwinder is not None:
            raise Unwinding

    def wake(self, thread, seconds=0.0):
        self.enqueue(seconds, thread.process, (thread, thread.waits), place=self.random.random())

    def enqueue(self, seconds, process, work, place=0.0):
        """Add a function, or a thread with the number of its wait. ``place`` orders those of the same time."""
        heapq.heappush(self._queue, (self.now + seconds, place, next(self._numbers), process, work))

    @property
    def thread(self):
        return self._running

    def _advance(self):
        """Call the timers up to the next thread that can run, and return that thread."""
        while True:
            when, _, _, process, work = heapq.heappop(self._queue)
            thread, wait = (None, 0) if callable(work) else work
            if thread is not None and wait != thread.waits:
                continue
            if process is not None and process.stopped_at is not None:
                process.held.append(work)
                continue
            self.now = when
            self.process = process
            if thread is not None:
                thread.waits += 1
                self._running = thread
                return thread
            self._guarded(work)

    def _guarded(self, call):
        try:
            call()
        except BaseException:  # noqa: BLE001 (the oracle reports it)
            if self._unwinder is None:
                self.errors.append(traceback.format_exc())

    def _live(self, thread, calls):
        thread.turn.acquire()
        if self._unwinder is None:
            self._guarded(calls.pop())  # no reference to its objects may outlast the turn
        following = self._unwinder or self._advance()
        del self._threads[_thread.get_ident()]
        following.turn.release()

    def _unwind(self):
        me = self._unwinder = self._running
        for thread in [each for each in self._threads.values() if each is not me]:
            thread.turn.release()
            me.turn.acquire()
        self._queue.clear()

    def _clock(self):
        """Two readings are never equal, because code divides by their difference."""
        return self.now + 1e-12 * next(self._readings)

    def _start(self, thread):
        def run():
            thread._ident = _thread.get_ident()
            threading._active[thread._ident] = thread
            try:
                thread.run()
            finally:
                del threading._active[thread._ident]
                thread.has_ended = True
                thread.end.notify()

        thread.has_ended = False
        thread.end = Condition(self)
        self.spawn(self.process, run)

    def _instead_of(self, real, simulated):
        def choose(*arguments, **keywords):
            return (simulated if _thread.get_ident() in self._threads else real)(*arguments, **keywords)

        return choose

    @contextlib.contextmanager
    def installed(self):
        """Run the block in virtual time. Afterwards, end all threads that it has started."""
        functions = {
            (threading, "Lock"): lambda: Lock(self),
            (threading, "_allocate_lock"): lambda: Lock(self),
            (threading, "_time"): lambda: self.now,
            (threading.Thread, "start"): self._start,
            (threading.Thread, "join"): lambda thread, timeout=None: thread.end.wait(lambda: thread.has_ended, timeout),
            (threading.Thread, "is_alive"): lambda thread: not getattr(thread, "has_ended", False),
            (queue, "time"): lambda: self.now,
            (time, "monotonic"): self._clock,
            (time, "perf_counter"): self._clock,
            (time, "time"): lambda: EPOCH + self.now,
            (time, "sleep"): self.sleep,
            (random, "_urandom"): self._bytes,
            (random._os, "urandom"): self._bytes,
        }
        with contextlib.ExitStack() as stack:
            for (owner, name), simulated in functions.items():
                stack.enter_context(mock.patch.object(owner, name, self._instead_of(getattr(owner, name), simulated)))
            # These are written in C, where a thread would block with the turn.
            stack.enter_context(mock.patch("threading._CRLock", None))
            stack.enter_context(mock.patch("queue.SimpleQueue", queue._PySimpleQueue))
            stack.enter_context(mock.patch("concurrent.futures.thread._threads_queues", {}))
            self._threads[_thread.get_ident()] = self._running
            stack.callback(self._threads.clear)
            stack.callback(self._unwind)
            yield self


class Condition:
    """Lets threads wait for a change. It needs no lock, because only one thread runs."""

    def __init__(self, scheduler):
        self._scheduler = scheduler
        self._waiting = []

    def notify(self):
        for thread in self._waiting:
            self._scheduler.wake(thread)

    def wait(self, is_done, seconds=None):
        """Block until a function returns true, and return whether that has happened in time."""
        scheduler = self._scheduler
        deadline = None if seconds is None else scheduler.now + seconds
        while not is_done():
            if deadline is not None and scheduler.now >= deadline:
                return False
            self._waiting.append(me := scheduler.thread)
            scheduler.sleep(None if deadline is None else deadline - scheduler.now)
            self._waiting.remove(me)
        return True


class Lock(Condition):
    """Stands in for ``threading.Lock``."""

    _is_held = False

    def acquire(self, blocking=True, timeout=-1):
        if self._is_held and not (blocking and self.wait(lambda: not self._is_held, None if timeout < 0 else timeout)):
            return False
        self._is_held = True
        return True

    def release(self, *_):
        self._is_held = False
        self.notify()

    def locked(self):
        return self._is_held

    __enter__ = acquire
    __exit__ = _at_fork_reinit = release


class _Numbered:
    """Gives a set of futures the same order in each replay. Their addresses would not."""

    def __init__(self, *arguments, loop, **options):
        self._number = next(loop.numbers)
        super().__init__(*arguments, loop=loop, **options)

    def __hash__(self):
        return self._number


class _Future(_Numbered, asyncio.Future):
    pass


class _Task(_Numbered, asyncio.Task):
    pass


class EventLoop(asyncio.SelectorEventLoop):
    """An event loop for a thread of the simulation."""

    def __init__(self, scheduler):
        self.numbers = itertools.count()
        self._scheduler = scheduler
        self._wake_up = Condition(scheduler)
        selector = selectors.SelectSelector()
        selector.select = self._idle
        super().__init__(selector)
        self._clock_resolution = SHORTEST_WAIT
        self.set_task_factory(lambda loop, work, **options: _Task(work, loop=loop, **options))

    def time(self):
        return self._scheduler.now

    def create_future(self):
        return _Future(loop=self)

    def _idle(self, seconds):
        self._wake_up.wait(lambda: self._ready, seconds)
        return []

    def _write_to_self(self):
        self._wake_up.notify()
