"""What a trainer knows of the replica it belongs to; given by the TrainerActor, absent in plain torchrun.

Whether a rank still gets on: what its training thread is doing, since when, and how long that may take.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, TypeVar

from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.control.events import Event, Report
from monarch_titan.control.recovery import RecoveryPolicy
from monarch_titan.data.local_text import LocalTextDataset
from monarch_titan.training.process_groups import QuorumPeers


@dataclass(kw_only=True, slots=True)
class ReplicaContext:
    """The trainer's place in the run and its line to the controller."""

    replica: int
    attempt: int
    """0 at first."""
    rank: int
    lighthouse: str
    """URL of TorchFT's quorum server."""
    lighthouse_attempt: int
    hostname: str
    """Name under which peers reach this host."""
    dump_folder: str
    """The replica's own."""
    report: Callable[[Event | Report], None]
    load_step: int | None = None
    """Step of the checkpoint to go on from, if any."""
    heals: bool = False
    """Whether it takes its state from a peer before it trains."""
    positions: KnownPositions = field(default_factory=KnownPositions)
    """Where whoever read a shard has left this rank's dataloader."""
    load_shard: Callable[[int], Any] | None = None
    """Gives this rank's dataloader of any shard; there as soon as our own is."""
    texts: list[LocalTextDataset] = field(default_factory=list)
    """What this rank reads where that is text from files."""
    progress: Progress = field(default_factory=lambda: Progress(RecoveryPolicy()))
    """What the training thread is doing."""
    members: QuorumPeers = field(default_factory=QuorumPeers)
    """Those of the present quorum, told of peers that are gone."""
    leave_quorum: Callable[[], None] | None = None
    """Called from another thread to end the heartbeats of a replica that has failed; None before it is in quorum."""
    end_requested: bool = False
    """Whether all replicas are to end after their next outer step."""
    commands: queue.SimpleQueue[Future[None] | None] = field(default_factory=queue.SimpleQueue)
    """While held at the end: a future means attend one more quorum and then set it, None means leave."""

    def ids(self) -> dict[str, int]:
        """What every Report names."""
        return {"replica": self.replica, "attempt": self.attempt, "rank": self.rank}


class Assignment:
    """What a trainer is given its context by: a replica's at once, a spare's when a replica has failed."""

    def __init__(self, progress: Progress) -> None:
        self.progress = progress
        self.awaited = threading.Event()
        """Set once the trainer is built as far as it can be without a place."""
        self._context: Future[ReplicaContext] = Future()

    @property
    def given(self) -> bool:
        return self._context.done()

    def give(self, context: ReplicaContext) -> None:
        """Called once, from any thread."""
        self._context.set_result(context)

    def wait(self) -> ReplicaContext:
        """The context, as soon as there is one."""
        self.awaited.set()
        with self.progress.waiting():
            return self._context.result()


T = TypeVar("T")

# Steps that the longest one is looked for in: validation or a cold cache may have made an older one longer.
RECENT = 100

# What has loaded its libraries answers, whatever it does and however long that takes: this many hang_timeout_seconds are enough
# for what no step measures.
UNMEASURED = 3


class Doing(Enum):
    """What a training thread does."""

    PAUSE = auto()
    """What is between steps: it validates, or writes a checkpoint."""
    STEP = auto()
    DATA = auto()
    """In a step, it takes its next batch from where the data is."""
    PEERS = auto()
    """It waits for other replicas, whose fault it is when that takes long."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Sign:
    """A rank's sign of life."""

    seconds: float
    """Since its training thread began what it is doing."""
    doing: Doing
    limit: float
    """Seconds after which that has hung."""
    silence: float
    """Seconds after which a rank has hung that gives no further sign."""
    longest: float | None
    """Seconds of its longest recent step, if it has ended one after the first."""

    @property
    def late(self) -> bool:
        """Whether what it does should have ended."""
        return self.seconds > self.limit and self.doing is not Doing.PEERS

    @property
    def may_take_long(self) -> bool:
        """Whether others of its replica may wait for it in a step."""
        return self.doing in (Doing.PAUSE, Doing.DATA)


class Progress:
    """Written by the training thread, read by another.

    A step may take ``hang_timeout_factor`` times as long as the longest recent one, but ``hang_timeout_seconds`` at least. Until a
    second step has ended, for a batch that does not come, and between steps it is ``stall_timeout_seconds``; but a rank that
    does not even answer has hung earlier. The first step is no measure of others: allocators, kernels and connections
    are made in it.
    """

    def __init__(self, policy: RecoveryPolicy) -> None:
        self._policy = policy
        self._recent: deque[float] = deque(maxlen=RECENT)
        # In one tuple, so that no reader sees half of a change: since when, and what.
        self._doing = (time.monotonic(), Doing.PAUSE)
        self._waited = 0.0
        self._warm = False
        self.trained = 0.0
        """Seconds in steps, waits for peers left out."""

    @contextlib.contextmanager
    def step(self) -> Generator[None]:
        """An inner step, waits for peers included. One that does not end properly is not measured."""
        self._waited = 0.0
        begin = self._begin(Doing.STEP)
        yield
        took, limit = self._begin(Doing.PAUSE) - begin - self._waited, self._measured()
        if self._warm and (limit is None or took <= limit):  # one that was held up is no measure
            self._recent.append(took)
        self._warm = True

    @contextlib.contextmanager
    def waiting(self) -> Generator[None]:
        """A wait for peers, in a step or not."""
        before = self._doing[1]
        begin = self._begin(Doing.PEERS)
        try:
            yield
        finally:
            self._waited += self._begin(before) - begin

    def loading(self, batches: Iterable[T]) -> Iterator[T]:
        """The batches, each of which may be late without the step having hung."""
        iterator = iter(batches)
        while True:
            before = self._doing[1]
            self._begin(Doing.DATA)
            try:
                batch = next(iterator)
            except StopIteration:
                return
            finally:
                self._begin(before)
            yield batch

    def _begin(self, what: Doing) -> float:
        now = time.monotonic()
        since, before = self._doing
        if before in (Doing.STEP, Doing.DATA):
            self.trained += now - since
        self._doing = (now, what)
        return now

    def _measured(self) -> float | None:
        """Seconds that a step may take; None as long as there is nothing to measure it by."""
        if not self._recent:
            return None
        longest = self._policy.hang_timeout_factor * max(self._recent)
        return min(self._policy.stall_timeout_seconds, max(self._policy.hang_timeout_seconds, longest))

    def sign(self) -> Sign:
        """What is true now."""
        since, doing = self._doing
        longest, pause, measured = max(self._recent, default=None), self._policy.stall_timeout_seconds, self._measured()
        silence = min(pause, UNMEASURED * self._policy.hang_timeout_seconds)
        if measured is None:
            limit = pause
        else:
            limit = pause if doing in (Doing.PAUSE, Doing.DATA) else measured
            # A pause may be the instant before a step, which is no reason for more.
            silence = max(silence, measured) if doing is Doing.PAUSE else measured
        seconds = time.monotonic() - since
        return Sign(seconds=seconds, doing=doing, limit=limit, silence=silence, longest=longest)
