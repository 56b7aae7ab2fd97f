"""A rank's time: its phase and limits for hang detection, and the time categories that show why it keeps peers waiting.

The replica actor imports this module when it unpickles a heartbeat. Loading torch there would block it for seconds.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, wait
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeVar

from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.runtime import tasks

T = TypeVar("T")

# Number of recent steps that determine the time limit. Validation or a cold cache may have slowed older ones.
RECENT_STEPS = 100

# Heartbeat timeout without a measured step time, in multiples of hang_timeout_seconds. A process that has loaded its
# libraries answers however long its current work takes.
SILENCE_FACTOR = 3

# Number of steps that take_durations returns at most.
COMPARED_STEPS = 10

# A sum counts as unfinished for this many seconds after it was last seen to be.
SUM_SECONDS = 1.0


class TrainingPhase(Enum):
    """The activity of a training thread."""

    PAUSE = auto()
    """Between steps: validating or writing a checkpoint. Also compiling and a user's code, at any time."""
    STEP = auto()
    """The passes and the update. Only these take about the same time in each step."""
    DATA = auto()
    """In a step, loading the next batch."""
    PEERS = auto()
    """Waiting for other replicas. A long wait is not this rank's fault."""


class TimeCategory(Enum):
    """Each second of a training thread belongs to one of these."""

    TRAINING = auto()
    """Loading batches, passes through the model and optimizer steps."""
    USER_CODE = auto()
    """Callbacks, loggers, validation, and whatever else runs between steps."""
    SAVING = auto()
    """Copies, snapshots for peers, checkpoints, and the return to a position in the data."""
    PEERS = auto()
    """Quorums, exchanges and other waits for peers."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Heartbeat:
    """A rank's answer to the periodic check for hangs."""

    seconds: float
    """Time spent in the current phase."""
    phase: TrainingPhase
    limit: float
    """Seconds after which the current phase counts as hung."""
    silence: float
    """Seconds without another heartbeat after which the rank counts as hung."""
    longest: float | None
    """Duration of the longest recent step in seconds. None until the second step has ended."""

    @property
    def late(self) -> bool:
        """Whether the current phase has exceeded its limit."""
        return self.seconds > self.limit and self.phase is not TrainingPhase.PEERS

    @property
    def may_take_long(self) -> bool:
        """Whether this phase may legitimately keep the replica's other ranks waiting in a step."""
        return self.phase in (TrainingPhase.PAUSE, TrainingPhase.DATA)


@dataclass(slots=True)
class _PendingKernels:
    """The time for which a GPU still works on a step after the host has left it."""

    since: float
    until: float = math.inf


class ProgressTracker:
    """Tracks the phase of the training thread and its time limit. That thread writes, another one reads.

    A step may take ``hang_timeout_factor`` times as long as the longest recent one, and at least
    ``hang_timeout_seconds``. ``stall_limit`` applies until the second step has ended, while loading data and between
    steps, but a rank without a heartbeat counts as hung sooner. The first step is not measured, because it sets up
    allocators, kernels and connections. A later step that compiles is treated in the same way.

    A step lasts until its last kernel has run, whatever the host does meanwhile.

    Args:
        init_timeout_seconds: ``comm.init_timeout_seconds``, the time that the job allows for that first step.
    """

    def __init__(self, policy: RecoveryPolicy, init_timeout_seconds: float = 0.0) -> None:
        self._policy = policy
        self._init_timeout_seconds = init_timeout_seconds
        self._recent: deque[float] = deque(maxlen=RECENT_STEPS)
        # Start time and phase share a tuple, so that readers see both change atomically.
        self._phase = (time.monotonic(), TrainingPhase.PAUSE)
        self._waited = 0.0
        self._warm = False
        self._compiled_at = -math.inf
        """When the last compilation of the current step or pause began."""
        self._sum_waited_at = -math.inf
        self._send_heartbeat: Callable[[], None] | None = None
        self._category = (self._phase[0], TimeCategory.USER_CODE)
        self._seconds = dict.fromkeys(TimeCategory, 0.0)
        self._kernels = _PendingKernels(-math.inf, -math.inf)
        self._measured: list[Future[None]] = []
        """Done once the GPU has finished the last step. Empty on a CPU."""
        self._durations: list[float | None] = []

    def seconds_by_category(self) -> dict[TimeCategory, float]:
        """Return the total seconds of each time category up to now."""
        return self._seconds_until(time.monotonic())

    def _seconds_until(self, now: float) -> dict[TimeCategory, float]:
        since, category = self._category
        of_kernels = max(0.0, min(now, self._kernels.until) - max(since, self._kernels.since))
        seconds = dict(self._seconds)
        seconds[category] += now - since - of_kernels
        seconds[TimeCategory.TRAINING] += of_kernels
        return seconds

    @property
    def trained(self) -> float:
        """Total seconds of training."""
        return self.seconds_by_category()[TimeCategory.TRAINING]

    @contextlib.contextmanager
    def spending(self, category: TimeCategory) -> Generator[None]:
        """Book the time of a block to a time category. Nested blocks book their own time."""
        before = self._switch(category)
        try:
            yield
        finally:
            self._switch(before)

    def _switch(self, category: TimeCategory) -> TimeCategory:
        _, before = self._category
        now = time.monotonic()
        self._seconds = self._seconds_until(now)
        self._category = (now, category)
        return before

    @property
    def stall_limit(self) -> float:
        """Time limit in seconds of a phase whose duration is unknown."""
        stall = self._policy.stall_timeout_seconds
        return stall if self._recent else max(stall, self._init_timeout_seconds)

    @contextlib.contextmanager
    def step(self, mark_end: Callable[[], Callable[[], None]] | None = None) -> Generator[None]:
        """Mark an inner step, including its waits for peers. A step that raises is not measured.

        Args:
            mark_end: on a GPU, returns a function that waits for the kernels that are queued by then.
        """
        self._waited = 0.0
        self._compiled_at = -math.inf
        begin = self._begin(TrainingPhase.STEP)
        try:
            with self.spending(TimeCategory.TRAINING):
                yield
        finally:
            end = self._begin(TrainingPhase.PAUSE)
        is_usual = self._warm and self._compiled_at < begin
        self._compiled_at = -math.inf
        self._warm = True
        begin += self._waited
        if mark_end is None:
            self._measure(end - begin, is_usual=is_usual)
            return
        await_kernels = mark_end()
        earlier = self._kernels
        kernels = self._kernels = _PendingKernels(end)

        def measure(before: list[Future[None]]) -> None:
            wait(before)
            try:
                await_kernels()
            finally:  # the training thread gets a kernel's error too
                kernels.until = time.monotonic()
            self._measure(kernels.until - max(begin, earlier.until), is_usual=is_usual)

        self._measured = [tasks.start(functools.partial(measure, self._measured), "step end")]

    def _measure(self, duration: float, *, is_usual: bool) -> None:
        limit = self._step_limit()
        if is_usual and (limit is None or duration <= limit):  # a stalled step must not raise the limit
            self._recent.append(duration)
        if len(self._durations) < COMPARED_STEPS:
            self._durations.append(duration if is_usual else None)

    def take_durations(self) -> list[float | None]:
        """Wait for the GPU, and return the seconds of the first steps since the last call. None for a warm-up."""
        wait(self._measured)
        durations = self._durations
        self._durations = []
        return durations

    @contextlib.contextmanager
    def waiting(
        self, phase: TrainingPhase = TrainingPhase.PEERS, category: TimeCategory | None = None
    ) -> Generator[None]:
        """Mark a wait inside or outside a step: by default for peers, and in the phase ``PAUSE`` for a save."""
        before = self._phase[1]
        begin = self._begin(phase)
        try:
            with self.spending(
                category or (TimeCategory.PEERS if phase is TrainingPhase.PEERS else TimeCategory.SAVING)
            ):
                yield
        finally:
            self._waited += self._begin(before) - begin

    @contextlib.contextmanager
    def in_users_code(self) -> Generator[None]:
        """Mark a user's code within a step. Unlike a wait, its time still counts in the duration of the step."""
        before = self._phase[1]
        self._begin(TrainingPhase.PAUSE)
        try:
            yield
        finally:
            self._begin(before)

    def begin_passes(self) -> None:
        """Note that a user's step draws its first batch."""
        self._begin(TrainingPhase.STEP)

    def end_update(self) -> None:
        """Note that a user's step has updated the parameters."""
        self._begin(TrainingPhase.PAUSE)

    def renew_pause(self) -> None:
        """Begin the time limit of a pause anew, because its work has made progress."""
        if self._phase[1] is TrainingPhase.PAUSE:
            self._begin(TrainingPhase.PAUSE)

    def note_sum_waits(self) -> None:
        """Note that a sum on the GPU has begun and is unfinished, which can hold up the passes. Thread-safe."""
        self._sum_waited_at = time.monotonic()

    def ignore_step(self) -> None:
        """Keep the current step, which computes nothing, from lowering the time limit."""
        self._warm = False

    def note_compilation(self) -> None:
        """Count the rest of the step as a pause, because new kernels are tuned at their first call. Thread-safe."""
        is_first = self._compiled_at == -math.inf
        self._compiled_at = time.monotonic()
        if is_first and self._send_heartbeat is not None:
            self._send_heartbeat()

    def announce_with(self, send_heartbeat: Callable[[], None]) -> None:
        """Send a heartbeat when compiling begins, because the compiler may hold the GIL before the next one is due."""
        self._send_heartbeat = send_heartbeat

    def loading(self, batches: Iterable[T]) -> Iterator[T]:
        """Yield the batches, marking each fetch so that slow data does not count as a hung step."""
        iterator = iter(batches)
        while True:
            before = self._phase[1]
            self._begin(TrainingPhase.DATA)
            try:
                batch = next(iterator)
            except StopIteration:
                return
            finally:
                self._begin(before)
            yield batch

    def _begin(self, phase: TrainingPhase) -> float:
        now = time.monotonic()
        self._phase = (now, phase)
        return now

    def _step_limit(self) -> float | None:
        """Return the time limit of a step in seconds, or None if no step has been measured."""
        if not self._recent:
            return None
        longest = self._policy.hang_timeout_factor * max(self._recent)
        return min(self._policy.stall_timeout_seconds, max(self._policy.hang_timeout_seconds, longest))

    def heartbeat(self) -> Heartbeat:
        """Return a heartbeat with the current phase and limits."""
        since, phase = self._phase
        if (kernels := self._kernels).until == math.inf and phase is not TrainingPhase.STEP:
            since = kernels.since
            phase = TrainingPhase.STEP
        if phase is TrainingPhase.STEP and self._sum_waited_at > since:  # the timeout of the exchange limits that wait
            since = self._sum_waited_at
            if time.monotonic() < since + SUM_SECONDS:
                phase = TrainingPhase.PAUSE
        longest = max(self._recent, default=None)
        pause = self.stall_limit
        measured = self._step_limit()
        compiling = time.monotonic() - self._compiled_at
        allowed = max(self._policy.stall_timeout_seconds, self._init_timeout_seconds)
        if compiling <= allowed and phase is not TrainingPhase.PEERS:
            return Heartbeat(
                seconds=compiling, phase=TrainingPhase.PAUSE, limit=allowed, silence=allowed, longest=longest
            )
        silence = min(self._policy.stall_timeout_seconds, SILENCE_FACTOR * self._policy.hang_timeout_seconds)
        if measured is None:
            limit = pause
        else:
            limit = pause if phase in (TrainingPhase.PAUSE, TrainingPhase.DATA) else measured
            # A step may be about to start, so a pause does not get the full stall timeout.
            silence = max(silence, measured) if phase is TrainingPhase.PAUSE else measured
        if compiling <= allowed:  # a compiler may hold the GIL, also in an outer step, and stop the heartbeats
            silence = allowed
        seconds = time.monotonic() - since
        return Heartbeat(seconds=seconds, phase=phase, limit=limit, silence=silence, longest=longest)
