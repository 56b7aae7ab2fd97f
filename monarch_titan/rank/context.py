"""The state that a trainer shares with its TrainerActor: its replica, and its progress for hang detection.

None of it exists under plain torchrun.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import hmac
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.contracts import (
    EndEarly,
    ExitPermission,
    JoinQuorum,
    LaunchSettings,
    Order,
    PeerGone,
    ReplicasWanted,
    SaveNow,
    WindowLimit,
)
from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.control.events import Event
from monarch_titan.control.recovery_sources import RecoverySources
from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.control.trainer_reports import TrainerReport
from monarch_titan.rank.process_groups import QuorumPeers, member_name
from monarch_titan.rank.progress import ProgressTracker, TrainingPhase
from monarch_titan.runtime.timeouts import ORPHAN_PEER_SECONDS


@dataclass(kw_only=True, slots=True)
class ReplicaContext:
    """The trainer's identity in the run and its connection to the controller."""

    replica: int
    attempt: int
    """Number of this launch of the replica, from 0."""
    rank: int
    lighthouse: str
    """URL of TorchFT's quorum server."""
    lighthouse_attempt: int
    hostname: str
    """Name under which peers reach this host."""
    dump_folder: str
    """The replica's output folder."""
    report: Callable[[Event | TrainerReport], None]
    in_one_message: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    """Encloses reports that follow each other at once, to send them together."""
    sources: RecoverySources = field(default_factory=RecoverySources)
    secret: str = field(default="", repr=False)
    """Signs the requests for states between the run's hosts."""
    start: str = ""
    """The id of this start of the run."""
    saves_only: bool = False
    """See ``LaunchSettings``."""
    actor: contextvars.Context | None = None
    """The context variables of the rank's Monarch actor, which RDMA needs."""
    positions: KnownPositions = field(default_factory=KnownPositions)
    """Dataloader positions for this rank, as reported by earlier readers of each shard."""
    idle: bool = False
    """Whether the current inner step has no data, because the replica's shards have ended."""
    progress: ProgressTracker = field(default_factory=lambda: ProgressTracker(RecoveryPolicy()))
    members: QuorumPeers = field(default_factory=QuorumPeers)
    """Members of the current quorum. The actor marks failed peers here."""
    on_failure: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    """The actor closes this when the replica has failed, so that it does not look alive to the lighthouse."""
    end_requested: bool = False
    """Whether the controller, or a host without one, asks all replicas to end after their next outer step."""
    save_now: bool = False
    """Whether to end the window after the current inner step and save a checkpoint. Set it in all replicas."""
    has_work: bool = False
    """Whether the rank has a valid state that it has not merely loaded from a checkpoint."""
    exchange_seconds: float = 0.0
    orphaned_at: float | None = None
    """Monotonic time at which the host's agent asked for a checkpoint, because the controller is gone."""
    window_limit: WindowLimit | None = None
    wanted_replicas: int = 0
    commands: queue.SimpleQueue[Future[None] | None] = field(default_factory=queue.SimpleQueue)
    """Commands after the last step. A future: join one more quorum, then resolve it. None: exit."""

    @classmethod
    def of(cls, launch: LaunchSettings, rank: int, **fields: Any) -> ReplicaContext:
        """Return a rank's context in a launch. ``fields`` are those that depend on its process."""
        members = QuorumPeers()
        for peer in launch.gone:
            members.gone(member_name(peer.replica, peer.attempt))
        return cls(
            members=members,
            replica=launch.replica,
            attempt=launch.attempt,
            rank=rank,
            sources=launch.sources,
            secret=launch.secret,
            start=launch.start,
            saves_only=launch.saves_only,
            wanted_replicas=launch.wanted_replicas,
            **fields,
        )

    async def obey(self, order: Order) -> None:
        """Pass an order of the controller to the training thread. Orders for the actor are ignored."""
        match order:
            case PeerGone(replica, attempt):
                self.members.gone(member_name(replica, attempt))
            case EndEarly():
                self.end_requested = self.save_now = True
            case SaveNow():
                self.save_now = True
            case WindowLimit() if self.window_limit is None or self.window_limit.outer_step < order.outer_step:
                self.window_limit = order
            case ReplicasWanted(replicas):
                self.wanted_replicas = replicas
            case JoinQuorum():
                joined: Future[None] = Future()
                self.commands.put(joined)
                await asyncio.wrap_future(joined)
            case ExitPermission():
                self.commands.put(None)

    def note_work(self) -> None:
        """Note that the rank has trained a step, or has got a state from memory or from a peer."""
        self.has_work = True

    def note_exchange(self, seconds: float) -> None:
        """Note the time that a committed outer step has taken since its quorum."""
        self.exchange_seconds = seconds

    def end_as_orphan(self) -> bool:
        """End without a controller, and return whether a checkpoint can be expected. Call it periodically.

        All agents ask at about the same time, so living peers keep this rank waiting for a step and an exchange. After
        a much longer wait it abandons them, and saves alone.
        """
        self.end_requested = self.save_now = True
        self.orphaned_at = self.orphaned_at or time.monotonic()
        beat = self.progress.heartbeat()
        if not self.has_work:
            return False
        if beat.phase is not TrainingPhase.PEERS:
            return beat.seconds <= self.progress.stall_limit
        patience = ORPHAN_PEER_SECONDS + 2 * ((beat.longest or 0.0) + self.exchange_seconds)
        if min(beat.seconds, time.monotonic() - self.orphaned_at) > patience:
            self.members.abandon()
        return True

    def note_save_agreed(self) -> None:
        """Clear ``save_now``, because a checkpoint follows.

        The flag stays set if an order to end has arrived meanwhile, because that order needs its own checkpoint.
        """
        self.save_now = self.save_now and self.end_requested

    @property
    def run_folder(self) -> RunFolder:
        return RunFolder.of_replica(self.dump_folder)

    def folder_of(self, replica: int, folder: Path) -> Path:
        """Return the counterpart of one of this replica's folders in a peer's output."""
        return self.run_folder.replica(replica) / folder.relative_to(self.dump_folder)

    def signed(self, key: str) -> str:
        """Return an id for ``key``, shared by all replicas and unique to this start of the run."""
        return hmac.digest(self.secret.encode(), key.encode(), "sha256").hex()[:16]

    def ids(self) -> dict[str, int]:
        """Return the fields that identify the sender of a TrainerReport."""
        return {"replica": self.replica, "attempt": self.attempt, "rank": self.rank}


class ReplicaAssignment:
    """Delivers a trainer's context: immediately for a replica, and after a replica has failed for a spare."""

    def __init__(self, progress: ProgressTracker) -> None:
        self.progress = progress
        self.awaited = threading.Event()
        """Set once the trainer is built as far as possible without a context."""
        self._context: Future[ReplicaContext] = Future()

    @property
    def given(self) -> bool:
        return self._context.done()

    def give(self, context: ReplicaContext) -> None:
        """Deliver the context. Call it once, from any thread."""
        self._context.set_result(context)

    def wait(self) -> ReplicaContext:
        """Block until the context is delivered, and return it."""
        self.awaited.set()
        with self.progress.waiting():
            return self._context.result()
