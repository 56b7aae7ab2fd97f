"""The life of a rank's trainer under the controller's orders. It needs no Monarch, so simulations run it too."""

from __future__ import annotations

import asyncio
import bdb
import contextlib
import sys
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.step_files import damaged_file
from monarch_titan.control.contracts import (
    DataPositions,
    LaunchSettings,
    LighthouseRestarts,
    Order,
    PeerGone,
    ReplicasWanted,
)
from monarch_titan.control.data_positions import KnownPositions, of_rank
from monarch_titan.control.events import Event
from monarch_titan.control.failure_causes import FailureKind, kind_of
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.control.trainer_reports import TrainerFinished, TrainerReport
from monarch_titan.errors import CallbackFailed
from monarch_titan.installation.stock import with_users_line
from monarch_titan.runtime.secret_values import fully_redacted

if TYPE_CHECKING:
    from monarch_titan.rank.context import ReplicaAssignment, ReplicaContext

DEBUG_ADVICE = (
    "to debug one replica, run torchrun --standalone --nproc-per-node N -m monarch_titan train with the same arguments "
    "and another dump_folder"
)


@dataclass(frozen=True, kw_only=True, slots=True)
class RankFailure:
    """The reason why a rank failed."""

    text: str
    """A one-line description."""
    kind: FailureKind = FailureKind.UNCLEAR
    timed_out: bool = False
    """Whether the error was a timeout, which another rank may have caused."""
    state_fault: StateFault | None = None
    damaged_file: str = ""


class RankRunner:
    """Runs the trainer of one rank, and takes orders for it, also while its libraries are still loading.

    Args:
        launch: None for a spare.
        send: sends a message to the controller, from any thread.
        prepare: called once the libraries are loaded and the replica is known. It returns the fields of the
            ``ReplicaContext`` that depend on the process.
    """

    def __init__(
        self,
        rank: int,
        launch: LaunchSettings | None,
        send: Callable[[Event | TrainerReport], None],
        prepare: Callable[[LaunchSettings], dict[str, Any]],
    ) -> None:
        self._rank = rank
        self._send = send
        self._prepare = prepare
        self._lock = threading.Lock()
        self._positions = KnownPositions()
        self._lighthouse_attempt = 0
        self._will_save = True
        """False once this rank has finished or failed, and if checkpoints are off."""
        self.launch: LaunchSettings | None = None
        self.assignment: ReplicaAssignment | None = None
        self.context: ReplicaContext | None = None
        if launch is not None:
            self.assign(launch)

    # On the training thread -------------------------------------------------------------------------------------------

    def train(self, build: Callable[[], Any]) -> RankFailure | None:
        """Build a trainer and train until released. Return the cause of a failure, or None on success."""
        try:
            return self._train(build)
        finally:
            self._will_save = False

    def _train(self, build: Callable[[], Any]) -> RankFailure | None:
        try:
            trainer = build()
        except BaseException as error:  # includes a user's sys.exit and torch's CheckpointException
            return cause_of(error)
        try:
            trainer.train()
        except BaseException as error:
            from monarch_titan.training.trainer import rank_of

            rank_of(trainer).close()  # a failed replica must not look alive to the lighthouse
            return cause_of(error, rank_of(trainer).state_fault(error))
        trainer.close()
        return None

    def place_for(self, config: Any) -> ReplicaAssignment:
        """Return the ``place`` with which to build the trainer of a configuration."""
        from monarch_titan.rank.context import ReplicaAssignment
        from monarch_titan.rank.progress import ProgressTracker
        from monarch_titan.titan import installed

        options = installed.titan_options(config)
        self._will_save = self._will_save and options.checkpoints
        self.assignment = ReplicaAssignment(ProgressTracker(config.monarch.recovery, options.first_collective_timeout))
        self._deliver_context()
        return self.assignment

    def report(self, message: Event | TrainerReport) -> None:
        """Send a message to the controller, from any thread."""
        self._send(message)
        if isinstance(message, TrainerFinished):
            self._will_save = False

    def _deliver_context(self) -> None:
        """Create the context once the libraries are loaded and the replica is known. Called after either event."""
        with self._lock:
            if self.assignment is None or self.launch is None or self.context is not None:
                return
            from monarch_titan.rank.context import ReplicaContext

            fields = self._prepare(self.launch)
            self.context = ReplicaContext.of(
                self.launch,
                self._rank,
                lighthouse_attempt=self._lighthouse_attempt,
                report=self.report,
                positions=self._positions,
                progress=self.assignment.progress,
                **fields,
            )
            self.assignment.give(self.context)

    # Orders -----------------------------------------------------------------------------------------------------------

    def assign(self, launch: LaunchSettings) -> None:
        """Make this rank one of a replica. That takes effect once the libraries are loaded."""
        self._positions.learn(of_rank(launch.positions, self._rank))
        self._lighthouse_attempt = max(self._lighthouse_attempt, launch.lighthouse_attempt)
        self.launch = launch
        self._deliver_context()

    async def tell(self, order: Order) -> None:
        """Execute an order of the controller. Without a context, news is kept and commands are ignored."""
        match order:
            case LighthouseRestarts(attempt):
                self._lighthouse_attempt = attempt
                if self.context is not None:
                    self.context.lighthouse_attempt = attempt
            case DataPositions(positions):
                self._positions.learn(of_rank(positions, self._rank))
            case PeerGone() | ReplicasWanted() if self._add_to_launch(order):
                pass
            case _ if self.context is not None:
                await self.context.obey(order)

    def _add_to_launch(self, news: PeerGone | ReplicasWanted) -> bool:
        """Keep news for the context, unless that exists. A dead peer's request may still reach a quorum."""
        with self._lock:
            if self.launch is None or self.context is not None:
                return False
            if isinstance(news, PeerGone):
                self.launch = replace(self.launch, gone=self.launch.gone | {news})
            else:
                self.launch = replace(self.launch, wanted_replicas=news.replicas)
            return True

    def end_as_orphan(self) -> bool:
        """Request a final checkpoint in place of the controller. Return whether it is still worth waiting for."""
        return self.context is not None and self._will_save and self.context.end_as_orphan()

    async def leave_quorum(self) -> None:
        """Stop the heartbeats to the lighthouse, so that a failed replica does not look alive while it shuts down."""
        self._will_save = False
        if self.context is not None:
            await asyncio.to_thread(self.context.on_failure.close)


def cause_of(error: BaseException, state_fault: StateFault | None = None) -> RankFailure:
    """Log the traceback and return a one-line cause for the user."""
    with contextlib.suppress(OSError):  # a full disk must not mask the original error
        # A report shows the last lines of the log, which must be the callback's.
        lines = traceback.format_exception(error.__cause__ if isinstance(error, CallbackFailed) else error)
        print(fully_redacted("".join(lines)), end="", file=sys.stderr, flush=True)
    cause = upstream.root_cause(error)
    return RankFailure(
        text=fully_redacted(_describe(cause)),
        kind=kind_of(cause),
        timed_out=isinstance(cause, TimeoutError),
        state_fault=state_fault,
        damaged_file=damaged_file(error),
    )


def _describe(error: BaseException) -> str:
    if isinstance(error.__cause__ or error, bdb.BdbQuit):  # pdb.set_trace() has found no terminal
        return f"a debugger was started in a rank: {DEBUG_ADVICE}"
    return str(error) if isinstance(error, CallbackFailed) else with_users_line(error)
