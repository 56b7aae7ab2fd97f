"""TorchFT's Manager, adapted to replicas that a controller supervises."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any

import torch
import torchft

from monarch_titan import upstream
from monarch_titan.control.events import Quorum
from monarch_titan.control.fingerprint import StateFingerprint, difference
from monarch_titan.control.trainer_reports import MembersDiffer, PositionSent, QuorumFormed, QuorumRequested
from monarch_titan.errors import reason_of
from monarch_titan.float8.collectives import ByteTransport
from monarch_titan.float8.regions import RegionTransport
from monarch_titan.options.sections import FaultTolerance, Monarch
from monarch_titan.quorum.state_server import StandIns, StateServer
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.process_groups import AbortableNCCL, member_name, member_numbers, process_group
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.step_vote import StepVote
from monarch_titan.runtime import tasks
from monarch_titan.runtime.addresses import bracketed
from monarch_titan.runtime.timeouts import FAILURE_REPORT_SECONDS

logger = logging.getLogger(__name__)

# The step that a restarted replica claims. A negative step makes TorchFT heal it even while its peers are still at
# outer step 0, where it would otherwise count as up to date.
NEEDS_STATE = -1

# Pause before the next quorum if no peer in the last one had a state to heal from.
ASK_AGAIN_SECONDS = 0.5

# Interval at which a rank that waits for a quorum checks whether its replica has given up.
GIVE_UP_POLL_SECONDS = 1.0

# Retries of the manager's server for an unresponsive lighthouse. In practice the quorum timeout ends them.
LIGHTHOUSE_RETRIES = 1_000_000


class PeersFinished(Exception):
    """This replica healed from peers that had finished, so no steps are left to train."""


class TooFewReplicas(Exception):
    """No outer step can commit any more, so the replica ends with a checkpoint of the state that it has.

    Either the controller has allowed a quorum below ``monarch.min_replicas`` for that purpose, or the replica is alone.
    """


class TooManyFailedCommits(RuntimeError):
    """Outer steps failed to commit too often in a row."""


class StateIsWrong(RuntimeError):
    """This replica is an outlier, and cannot get a healthy state without a restart."""


@upstream.traces_are_optional
class ReplicaManager(torchft.Manager):
    """Keeps this replica in quorum with its peers, and makes sure that it has their state before it contributes.

    The quorum is synchronous. With an asynchronous one, a survivor could serve its state while FSDP has the parameters
    gathered.

    Args:
        at_end: returns whether the run's last step has begun.
    """

    def __init__(
        self,
        fault_tolerance: FaultTolerance,
        monarch: Monarch,
        context: ReplicaContext,
        *,
        at_end: Callable[[], bool] = lambda: False,
        offloaded: bool = False,
        writer: SnapshotWriter | None = None,
    ) -> None:
        timeout = timedelta(milliseconds=fault_tolerance.process_group_timeout_ms)
        # In the vote, ranks whose exchange succeeded wait for ranks whose exchange has to time out.
        self._vote_timeout = 3 * timeout
        self._group = process_group(fault_tolerance, context.members, offloaded=offloaded)
        if isinstance(self._group, AbortableNCCL):
            self._group.on_wait = context.progress.note_sum_waits
        self.server = StateServer(writer or SnapshotWriter(context, monarch), context.hostname, timeout, at_end)
        super().__init__(
            pg=self._group,
            load_state_dict=None,
            state_dict=None,
            # The lighthouse enforces the actual minimum, which changes with scaling.
            min_replica_size=monarch.replicas_needed(1),
            use_async_quorum=False,
            timeout=timeout,
            quorum_timeout=timedelta(seconds=monarch.max_quorum_wait_seconds),
            connect_timeout=timeout,
            lighthouse_addr=context.lighthouse,
            replica_id=member_name(context.replica, context.attempt),
            hostname=bracketed(context.hostname),
            checkpoint_transport=self.server,
            # All replicas start from the same seed or checkpoint. TorchFT's initial sync would discard the first window
            # of every replica but one.
            init_sync=False,
            quorum_retries=LIGHTHOUSE_RETRIES,
        )
        self.context = context
        self.attempt = context.attempt
        self.client = upstream.QuorumClient(self, lambda: context.lighthouse_attempt, self._on_formed, self._ask)
        self.alone = False
        """Whether all ranks save without a quorum: see ``host.orphan_checkpoint`` and ``LaunchSettings.saves_only``."""
        self.members: list[int] = []
        """Replicas of the last quorum in rank order."""
        self.held = False
        """Whether this replica has trained all steps and only stays to let peers heal."""
        self.must_heal = context.sources.heals
        """Whether this replica needs a peer's state before it can train."""
        self.healed = False
        """Whether the last quorum replaced our state by a peer's."""
        self.rank_and_size = (context.replica, monarch.num_replicas)
        """Our rank in the last quorum and its size. Before the first quorum, the configured values."""
        self._replicas_needed = monarch.replicas_needed(1)
        self._max_quorum_wait_seconds = monarch.max_quorum_wait_seconds
        self._commit_retries = monarch.recovery.commit_retries
        self._member_names: list[str] = []
        self._formed_at = 0.0
        self._failed_quorums: list[list[str]] = []
        """The members of each attempt since the last commit."""
        self._cause: Exception | None = None
        """The first error of the last attempt, saved because aborting the group would mask it."""
        self._is_refused = False
        self._is_sum_wrong = False
        self._wrong_sum: Exception | None = None
        """The error to give if the last sum was wrong on any rank."""
        self.discarded = False
        """Whether this replica has given up its state, and has not healed yet."""
        self._peer_was_held = False
        self._served: list[StatePart] = []
        self._saved_together: dict[str, Any] = {}
        self.register_state_dict_fn("held", self._on_healed, lambda: self.held)
        if self.must_heal:
            self._mark_as_behind()

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        """Mark a wait for peers, which does not count as a hang."""
        return self.context.progress.waiting()

    def serve(self, parts: Iterable[StatePart]) -> None:
        """Name the parts of the state that TorchFT transfers when it heals a replica in a quorum."""
        self._served = list(parts)
        for part in self._served:
            self.register_state_dict_fn(
                part.name, part.loader(StateScope.QUORUM), functools.partial(self._value_of, part)
            )

    def _value_of(self, part: StatePart) -> Any:
        return self._saved_together[part.name] if part.name in self._saved_together else part.save()

    def announce_position(self, shard: int, batches: int, data: object) -> None:
        """Tell the controller the position in the data that the next exchange may commit."""
        self.context.report(PositionSent(**self.context.ids(), shard=shard, batches=batches, data=data))

    def publish_step(self, step: int) -> None:
        """Show returning peers a step that this replica has skipped to."""
        self.server.board.update(step=step)

    def note_rejoined(self) -> None:
        """Note that this replica has the state of its peers' window, and need not heal in a quorum."""
        self.must_heal = False

    def adopt_members(self, members: list[int]) -> None:
        """Take the place that an earlier attempt of this replica had in the peers' last quorum."""
        self.members = members
        if self.context.replica in members:
            self.rank_and_size = (members.index(self.context.replica), len(members))

    def savers(self) -> dict[int, int]:
        """Return replica -> attempt for the replicas that save a checkpoint of the last quorum's outer step."""
        alone = self.held or (self.healed and self._peer_was_held)  # the others have saved long ago
        return {} if alone else dict(map(member_numbers, self._member_names))

    def on_all_ranks(self, healed: bool) -> bool:
        """Wait for this replica's slowest transfer, and return whether all its ranks have received their state.

        A transfer may take any time while it makes progress, so the timeout of an exchange does not apply.
        """
        timeout = timedelta(seconds=self._max_quorum_wait_seconds)
        return self.client.should_commit(self.context.rank, self.current_step(), healed, timeout=timeout)

    @functools.cached_property
    def _vote(self) -> StepVote:
        return StepVote(upstream.replica_store(), self.context.rank, "quorum_vote")

    def _ask(self, request: Callable[[], Any]) -> Any:
        """Return the lighthouse's answer. Raises TooFewReplicas on all ranks if one abandons its peers first."""
        members = self.context.members
        answer: Future[Any] = Future() if members.abandoned else tasks.start(request, "quorum")
        while not (members.abandoned or wait([answer], GIVE_UP_POLL_SECONDS).done or self._vote.is_decided()):
            pass
        if self._vote.decide(answer.done()):
            return answer.result()
        self._require_state()
        logger.warning("There is no controller and no quorum, so this replica saves alone.")
        self.alone = True
        self.shutdown(wait=False)  # its request is still with the lighthouse, and no quorum must count on it
        raise TooFewReplicas

    def leave_peers(self) -> None:
        """Save without a quorum from now on."""
        self.alone = True

    def _require_state(self) -> None:
        if self.discarded:
            raise StateIsWrong("it is an outlier, and its peers have failed before it could heal")

    def _on_formed(self, members: list[str]) -> None:
        self.context.members.enter(members)
        self._member_names = members
        self._formed_at = time.monotonic()
        self.members = [member_numbers(member)[0] for member in members]
        self.server.note_formed(self.client.group_id)

    def _on_healed(self, held: bool) -> None:
        """Record that we have healed. TorchFT calls this first when it applies a peer's state."""
        self.healed = True
        self._peer_was_held = held

    def start_quorum(
        self,
        allow_heal: bool = True,
        shrink_only: bool = False,
        timeout: timedelta | None = None,
        *,
        stand_ins: StandIns = dict,
    ) -> None:
        """Join the next quorum, and load a peer's state if this replica is behind.

        Raises:
            PeersFinished: that peer had already trained all steps.
            TooFewReplicas: no outer step may commit any more.
            TimeoutError: no peer was available within ``monarch.max_quorum_wait_seconds``.
            RuntimeError: the peer's state could not be loaded.
            StateIsWrong: no peer can replace a discarded state.
        """
        if self.discarded:
            self.must_heal = True
            self._mark_as_behind()
        deadline = time.monotonic() + self._max_quorum_wait_seconds
        while True:
            self._quorum_once(allow_heal, shrink_only, timeout, stand_ins)
            if self.healed or not (self.must_heal or self.client.heal):
                break
            if not self.client.heal:
                self._require_state()  # the controller counts on this replica's state, so waiting would never end
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"no peer was available to heal from within monarch.max_quorum_wait_seconds "
                    f"({self._max_quorum_wait_seconds})."
                )
            time.sleep(ASK_AGAIN_SECONDS)
        self.must_heal = self.discarded = False
        if self.healed and self._peer_was_held:
            raise PeersFinished("the peers had trained all steps")
        if not self.held and self.num_participants() < self._replicas_needed:
            raise TooFewReplicas

    def _quorum_once(self, allow_heal: bool, shrink_only: bool, timeout: timedelta | None, stand_ins: StandIns) -> None:
        begin = time.monotonic()
        self.healed = False
        self.server.board.end_window()
        if not self.held:
            self.context.report(QuorumRequested(**self.context.ids()))
        # Each rank of a healing replica may have another peer as its source.
        self._saved_together = {part.name: part.save() for part in self._served if part.needs_all_ranks()}
        with self.server.quorum(stand_ins):
            super().start_quorum(allow_heal, shrink_only, timeout)
        self._saved_together = {}
        if self.client.heal:
            self._check_healed()
        rank = self.participating_rank()
        assert rank is not None, "a synchronous quorum has no members that only watch"
        self.rank_and_size = (rank, self.num_participants())
        with self.context.in_one_message():
            self._report_quorum(seconds=time.monotonic() - begin)

    def _report_quorum(self, seconds: float) -> None:
        ids = self.context.ids()
        if not self.held:
            has_state = self.healed or not self.must_heal
            outer_step = self.current_step() if has_state else None
            self.context.report(QuorumFormed(**ids, has_state=has_state, outer_step=outer_step))
        if self.context.rank == 0:
            self.context.report(
                Quorum(
                    replica=self.context.replica,
                    quorum_id=self.client.quorum_id,
                    participants=self.num_participants(),
                    healing=self.healed,
                    seconds=round(seconds, 4),
                )
            )

    def _check_healed(self) -> None:
        """Check that all our ranks have healed. If a member failed midway, they all heal again in the next quorum."""
        if not self.healed and not self.context.members.lost_within(FAILURE_REPORT_SECONDS):
            # The peers expect us in their next collective: fail now rather than let them wait.
            raise RuntimeError(f"could not take the state of a peer: {_first_line(self.errored())}")
        if self.on_all_ranks(self.healed):
            return
        if self.must_heal:
            self.healed = False
            self._mark_as_behind()
        elif not self.on_all_ranks(not self.healed):
            # The controller counts on our own state, which some ranks have now replaced.
            raise RuntimeError("could not take the state of a peer: it failed when only some ranks had theirs")

    def _mark_as_behind(self) -> None:
        self.load_state_dict({"step": NEEDS_STATE, "batches_committed": 0})

    def exchange(self, run: Callable[[ByteTransport | RegionTransport], None]) -> None:
        """Run a multi-message collective with the quorum and wait for it.

        As with ``allreduce``, communication errors are recorded, not raised. The attempt then skips its remaining
        collectives and does not commit.
        """
        if self.errored() is not None:
            return
        self.wait_quorum()
        try:
            if (work := self._group.run(run)) is not None:
                work.wait()
        except Exception as error:  # noqa: BLE001 (as in TorchFT: an aborted group can raise anything)
            self.report_error(error)

    @property
    def queues_collectives(self) -> bool:
        """Whether a collective only puts work on the current stream, and does not block its thread."""
        return isinstance(self._group, AbortableNCCL)

    def confirm(self, is_right: Callable[[], torch.Tensor], reason: str) -> None:
        """End a sum. It then succeeds only if no member has aborted it, and ``is_right`` returns true in each.

        Args:
            reason: the error if it is not right.
        """
        self._wrong_sum = RuntimeError(reason)
        if self.errored() is not None:
            return
        verdict = is_right()
        try:
            self._is_sum_wrong = not self._group.confirm(verdict) and self.exchanged()
        except Exception as error:  # noqa: BLE001 (as in TorchFT: an aborted group can raise anything)
            self.report_error(error)
        if self._is_sum_wrong:
            self.report_error(self._wrong_sum)

    def exchanged(self) -> bool:
        """Wait for the exchange on this rank's device, and return whether it has succeeded."""
        return self.errored() is None and self._group.errored() is None

    def reject(self, members: dict[int, StateFingerprint]) -> None:
        """Report members that differ, wait for the controller to stop the wrong ones, and vote against the commit."""
        self.context.report(MembersDiffer(**self.context.ids(), outer_step=self.current_step(), members=members))
        self.context.members.lost_within(FAILURE_REPORT_SECONDS)
        self.report_error(RuntimeError(f"the replicas differ in their {difference(members)}"))

    def refuse(self, reason: str) -> None:
        """Vote against the commit of a sum that has succeeded. That does not count towards ``commit_retries``."""
        self._is_refused = True
        self.report_error(RuntimeError(reason))

    def discard_state(self) -> None:
        """Heal in the next quorum, although this replica is not behind."""
        self.discarded = True

    def help_peer_heal(self, stand_ins: StandIns = dict) -> bool:
        """After the last step, join one quorum so that a peer can heal. Return True if this replica healed instead."""
        self.held = True
        try:
            self.start_quorum(stand_ins=stand_ins)
        except PeersFinished:
            return True
        return False

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """Hold the commit vote of this replica's ranks. Raises TooManyFailedCommits, with the cause, at the limit."""
        self._cause = self.errored()
        refused = self._is_refused
        self._is_refused = False
        if self._cause is not None and not refused:
            # Ranks of the peers may be in a collective that we never began or have left.
            self._group.abort()
        committed = super().should_commit(timeout or self._vote_timeout)
        self._cause = self._cause or self.errored()
        if committed:
            self.context.note_exchange(time.monotonic() - self._formed_at)
        elif not self.on_all_ranks(not self._is_sum_wrong):
            self._cause = self._wrong_sum
        self._is_sum_wrong = False
        if not refused:
            self._failed_quorums = [] if committed else [*self._failed_quorums, self._member_names]
        # The controller reports a failed member a little after its connections break.
        if self._unexplained_failures() > self._commit_retries and not self.context.members.lost_within(
            FAILURE_REPORT_SECONDS
        ):
            raise TooManyFailedCommits(
                f"{self._unexplained_failures()} outer steps in a row did not commit "
                f"(monarch.recovery.commit_retries = {self._commit_retries}); the last one: {self.failure_reason()}"
            )
        return committed

    def _unexplained_failures(self) -> int:
        """Count the attempts since the last commit that lost no member. A failing peer must not end this replica."""
        return self.context.members.count_intact(self._failed_quorums)

    def failure_reason(self) -> str:
        """Return the reason why the last outer step did not commit, in one line."""
        if (error := self._cause or self.errored()) is not None:
            return _first_line(error)
        return "the exchange failed on another of its ranks"


def _first_line(error: BaseException | None) -> str:
    """Return the first line of an error's message. TorchFT appends whole tracebacks."""
    original: Any = getattr(error, "original_exception", error)
    return reason_of(original)[:300]
