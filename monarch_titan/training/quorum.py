"""TorchFT's Manager as a replica under the controller uses it."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from datetime import timedelta

import torchft

from monarch_titan import upstream
from monarch_titan.control.events import Quorum, QuorumFormed, QuorumRequested
from monarch_titan.float8.collectives import Wire
from monarch_titan.float8.regions import Regions
from monarch_titan.options.sections import FaultTolerance, Monarch
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.process_groups import member_name, process_group
from monarch_titan.training.state_transport import StateServer

logger = logging.getLogger(__name__)

# A respawned replica has trained nothing. Any step below the first one makes TorchFT heal it, also while its peers are
# still at outer step 0, where TorchFT would otherwise take it for their equal.
NEEDS_STATE = -1

# Wait before asking again for a quorum that has given us no state.
ASK_AGAIN_SECONDS = 0.5

# A connection that breaks is seen before the controller's word that the replica at its other end is gone.
WORD_SECONDS = 3.0

# How often the manager's server asks a lighthouse that does not answer. It gives up with the quorum's own timeout.
LIGHTHOUSE_RETRIES = 1_000_000


class PeersFinished(Exception):
    """The peers had trained all steps: their state is now ours, and there is nothing left to train."""


class TooManyFailedCommits(RuntimeError):
    """Outer steps failed to commit too often in a row."""


@upstream.traces_are_optional
class ReplicaManager(torchft.Manager):
    """Keeps this replica in quorum with its peers, and in no quorum without their state.

    Synchronous quorum only: with the asynchronous one a survivor may serve its state while FSDP has the parameters
    gathered.
    """

    def __init__(
        self, fault_tolerance: FaultTolerance, monarch: Monarch, context: ReplicaContext, *, offloaded: bool = False
    ) -> None:
        timeout = timedelta(milliseconds=fault_tolerance.process_group_timeout_ms)
        # Ranks whose exchange went well wait in the vote for those whose exchange has to run into its own limit.
        self._vote_timeout = 3 * timeout
        self._group = process_group(fault_tolerance, context.members, offloaded=offloaded)
        super().__init__(
            pg=self._group,
            load_state_dict=None,
            state_dict=None,
            # The lighthouse forms no quorum of fewer than the run needs, a number that scaling changes.
            min_replica_size=monarch.replicas_needed(1),
            use_async_quorum=False,
            timeout=timeout,
            quorum_timeout=timedelta(seconds=monarch.longest_quorum_seconds),
            connect_timeout=timeout,
            lighthouse_addr=context.lighthouse,
            replica_id=member_name(context.replica, context.attempt),
            hostname=context.hostname,
            checkpoint_transport=StateServer(context.hostname, timeout),
            # All replicas start from one seed or one checkpoint. TorchFT's own way would throw away the first window
            # of every replica but one.
            init_sync=False,
            quorum_retries=LIGHTHOUSE_RETRIES,
        )
        self.context = context
        self.client = upstream.QuorumClient(self, lambda: context.lighthouse_attempt, context.members.enter)
        self.held = False
        """Whether this replica has trained all steps and only helps others."""
        self.must_heal = context.heals
        """Whether the next quorum is useless to us unless a peer gives us its state."""
        self.healed = False
        """Whether the last quorum replaced our state by a peer's."""
        self.rank_and_size = (context.replica, monarch.num_replicas)
        """Which of how many replicas we are in the last quorum; before the first one, of those that the run is for."""
        self._replicas_needed = monarch.replicas_needed(1)
        self._quorum_timeout_seconds = monarch.longest_quorum_seconds
        self._commit_retries = monarch.recovery.commit_retries
        self._failed_in_a_row = 0
        self._cause: Exception | None = None
        """What went wrong first since the last vote: that its group was given up then hides it."""
        self._peer_was_held = False
        self.register_state_dict_fn("held", self._note_peer, lambda: self.held)
        if self.must_heal:
            self._present_as_behind()

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        """Around what takes as long as the peers let it take."""
        return self.context.progress.waiting()

    def _note_peer(self, held: bool) -> None:
        """Called by TorchFT as the first of the state functions when a peer's state is applied."""
        self.healed, self._peer_was_held = True, held

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """Join the next quorum, taking a peer's state where we are behind.

        Raises PeersFinished when that peer had already trained all steps, TimeoutError when nobody had a state to give
        for ``monarch.quorum_timeout_seconds``, RuntimeError when a peer's state could not be taken.
        """
        deadline = time.monotonic() + self._quorum_timeout_seconds
        while True:
            self._quorum_once(allow_heal, shrink_only, timeout)
            if not self.must_heal or self.healed:
                break
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"no peer had a state to heal from within monarch.quorum_timeout_seconds "
                    f"({self._quorum_timeout_seconds})."
                )
            time.sleep(ASK_AGAIN_SECONDS)
        self.must_heal = False
        if self.healed and self._peer_was_held:
            raise PeersFinished("the peers had trained all steps")

    def _quorum_once(self, allow_heal: bool, shrink_only: bool, timeout: timedelta | None) -> None:
        ids = self.context.ids()
        begin = time.monotonic()
        self.healed = False
        if not self.held:
            self.context.report(QuorumRequested(**ids))
        super().start_quorum(allow_heal, shrink_only, timeout)
        if self.client.heal:
            self._check_healed()
        rank = self.participating_rank()
        assert rank is not None, "a synchronous quorum has no members that only watch"
        self.rank_and_size = (rank, self.num_participants())
        if not self.held:
            self.context.report(QuorumFormed(**ids, has_state=self.healed or not self.must_heal))
        if self.context.rank == 0:
            self.context.report(
                Quorum(
                    replica=self.context.replica,
                    quorum_id=self.client.quorum_id,
                    participants=self.num_participants(),
                    healing=self.healed,
                    seconds=round(time.monotonic() - begin, 4),
                )
            )

    def _check_healed(self) -> None:
        """Where the quorum lost a member before all our ranks had healed, none of them has: its peers form another."""
        if not self.healed and not (self.must_heal and self.context.members.lost_within(WORD_SECONDS)):
            # Our peers count on us in their next collective: fail now rather than let them wait.
            raise RuntimeError(f"could not take the state of a peer: {_first_line(self.errored())}")
        if self.must_heal:
            healed = self.client.should_commit(
                self.context.rank, self.current_step(), self.healed, timeout=self._vote_timeout
            )
            if not healed:
                self.healed = False
                self._present_as_behind()

    def _present_as_behind(self) -> None:
        self.load_state_dict({"step": NEEDS_STATE, "batches_committed": 0})

    def exchange(self, run: Callable[[Wire | Regions], None]) -> None:
        """Run a collective of many messages with the quorum, and wait for it.

        As with ``allreduce``, what goes wrong on the wire is reported rather than raised: this attempt then does not
        commit, and there is nothing more to do in it.
        """
        if self.errored() is not None:
            return
        self.wait_quorum()
        try:
            if (work := self._group.run(run)) is not None:
                work.wait()
        except Exception as error:  # noqa: BLE001 (of any kind, as in TorchFT's: a group may go while it is used)
            self.report_error(error)

    def help_peer_heal(self) -> bool:
        """While held: take part in one quorum so that a peer can heal. True when it was we who healed."""
        self.held = True
        try:
            self.start_quorum()
        except PeersFinished:
            return True
        return False

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """TorchFT's vote of this replica's ranks. Raises NeverCommits, with the cause, after too many failures."""
        self._cause = self.errored()
        if self._cause is not None:
            # Ranks of the peers may be in a collective that we never began or have left.
            self._group.abort()
        committed = super().should_commit(timeout or self._vote_timeout)
        self._cause = self._cause or self.errored()
        self._failed_in_a_row = 0 if committed else self._failed_in_a_row + 1
        if self._failed_in_a_row > self._commit_retries:
            raise TooManyFailedCommits(
                f"{self._failed_in_a_row} outer steps in a row did not commit "
                f"(monarch.recovery.commit_retries = {self._commit_retries}); the last one: {self.why_not()}"
            )
        return committed

    def why_not(self) -> str:
        """Why the last outer step did not commit, in one line."""
        if (error := self._cause or self.errored()) is not None:
            return _first_line(error)
        if self.num_participants() < self._replicas_needed:
            return f"{self.num_participants()} of at least {self._replicas_needed} replicas took part"
        return "the exchange failed on another of its ranks"


def _first_line(error: BaseException | None) -> str:
    """The first line of what went wrong; TorchFT appends whole tracebacks to its messages."""
    original = getattr(error, "original_exception", error)
    lines = str(original).strip().splitlines() or [type(original).__name__]
    return lines[0][:300]
