"""Rejoining within a window: a restarted replica trains again without waiting for the next outer step.

The global parameters and the outer optimizer do not change between outer steps, so any snapshot of the window has them.
The returning replica starts from them with that snapshot's inner optimizer. Until the next quorum it skips the steps by
which it lags behind its peers, but not their data, and each skipped step lowers its weight in the outer step.
A trainer that has to pass every step number trains them instead, while its peers wait.

Rank 0 asks the peers and decides for all ranks.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable

from monarch_titan import upstream
from monarch_titan.control.trainer_reports import StateServed
from monarch_titan.diloco.diloco import DiLoCo
from monarch_titan.errors import one_line
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.peer_status import (
    MIN_REMAINING_SECONDS,
    PeerStatus,
    WindowActivity,
    newest,
    slowest,
    step_to_reach,
)
from monarch_titan.rank.data_position import CommittedBatches, ShardReader
from monarch_titan.rank.progress import TimeCategory
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.step_vote import StepVote
from monarch_titan.rank.tensors import from_rank_0
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.connection import PeerRefused
from monarch_titan.snapshots.serialization import Parts, Snapshot

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.05


class WindowRejoin:
    """Brings this replica into its peers' window, and serves returning peers. All ranks call its methods together.

    Args:
        wait_seconds: the longest wait for a peer to reach a step or a window.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        clock: StepClock,
        sync: DiLoCo,
        table: StateTable,
        batches: ShardReader,
        consumed: CommittedBatches,
        wait_seconds: float,
    ) -> None:
        self._manager = manager
        self._clock = clock
        self._sync = sync
        self._table = table
        self._batches = batches
        self._consumed = consumed
        self._wait_seconds = wait_seconds
        self._context = manager.context
        self.server = manager.server
        self._board = manager.server.board
        self._peers = self._context.sources.peers(self._context.rank)
        """The peers that have answered all requests so far."""
        self.following = False
        """True from rejoining until the next outer step commits."""
        self._context.report(StateServed(**self._context.ids(), address=self.server.address))

    @functools.cached_property
    def _vote(self) -> StepVote:
        return StepVote(upstream.replica_store(), self._context.rank, "snapshot_vote")

    # Serving ---------------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Publish the current window to returning peers."""
        status = PeerStatus(
            activity=WindowActivity.EXCHANGING if self._sync.exchanging else WindowActivity.TRAINING,
            outer_step=self._sync.outer_step,
            lineage=self._sync.lineage,
            step=self._clock.step,
            quorum_step=self._sync.quorum_step,
            step_seconds=None,
            readers=list(self._consumed.owners.by_shard),
            members=self._manager.members,
            following=self.following,
        )
        self._board.publish(status)

    def begin_window(self) -> None:
        """Stop following the peers after a committed outer step."""
        self.following = False
        self.publish()

    def between_steps(self) -> None:
        """Publish the next step, and start a snapshot if a peer has ordered one before it."""
        order = self._board.begin_step(self._clock.step + 1)
        saves = order is not None
        if self._table.needs_all_ranks(StateScope.WINDOW):  # the order may have reached only some of them in time
            saves = self._vote.decide(saves)
        with self._context.progress.spending(TimeCategory.SAVING):
            state = self._table.save(StateScope.WINDOW) if saves else None
            if order is not None and state is not None:
                self.server.writer.start(Snapshot(state)).add_done_callback(order.fulfil)
            elif order is not None:
                order.label.set_exception(PeerRefused("the order has not reached all ranks of the peer in time"))

    # Asking the peers ------------------------------------------------------------------------------------------------

    def settled_peer(self) -> PeerStatus | None:
        """Return the slowest peer at the newest outer step once its exchange has ended, or None if no peer answers."""
        return slowest(self._poll(lambda peer: peer.activity is WindowActivity.EXCHANGING).values())

    def peers(self) -> dict[int, PeerStatus]:
        """Return the peers at the newest outer step, after waiting for a window that may be worth joining."""
        return self._poll(self._can_serve_soon)

    def _can_serve_soon(self, peer: PeerStatus) -> bool:
        """Return whether a peer is about to start a window, or to time a step, that may be worth joining."""
        if peer.step_seconds is None:
            return peer.activity is WindowActivity.TRAINING
        return (
            peer.activity is WindowActivity.EXCHANGING
            and self._sync.interval * peer.step_seconds > MIN_REMAINING_SECONDS
        )

    def _poll(self, unsettled: Callable[[PeerStatus], bool] = lambda _: False) -> dict[int, PeerStatus]:
        """Return the peers at the newest outer step, after waiting while all of them are ``unsettled``."""
        deadline = time.monotonic() + self._wait_seconds

        def ask() -> dict[int, PeerStatus] | None:
            peers = newest(self._statuses())
            patient = time.monotonic() < deadline and not self._context.end_requested
            return None if patient and peers and all(map(unsettled, peers.values())) else peers

        with self._manager.waiting():
            while (peers := from_rank_0(ask)) is None:
                time.sleep(POLL_SECONDS)
        return peers

    def _statuses(self) -> dict[int, PeerStatus]:
        ask = self.server.status_of
        requests = {peer: tasks.start(functools.partial(ask, address)) for peer, address in self._peers.items()}
        statuses = {}
        for peer, request in requests.items():
            try:
                if (status := request.result()) is not None:
                    statuses[peer] = status
            except OSError as error:
                logger.info("replica %d does not answer: %s", peer, one_line(error))
                del self._peers[peer]
        return statuses

    def have_left(self, outer_step: int) -> bool:
        """Return whether the peers have committed the outer step after ``outer_step``."""
        return _has_left(slowest(self._poll().values()), outer_step)

    # Returning -------------------------------------------------------------------------------------------------------

    def load(self, parts: Parts) -> None:
        """Start from the global parameters in a peer's snapshot, with its inner optimizer."""
        self._board.end_window()
        self.server.writer.finish()
        self._table.load(StateScope.WINDOW, parts)
        self._batches.rejoin()
        self._batches.begin_window()

    def enter(self) -> None:
        """Join the peers' window with the state that was just loaded."""
        self._manager.note_rejoined()
        self.following = True
        if (peer := slowest(self._poll().values())) is not None:
            self._manager.adopt_members(peer.members)
            self._keep_up_with(peer)
        self.publish()

    def follow(self, heal: Callable[[], bool]) -> None:
        """After an inner step in the window that we rejoined, skip the steps by which we lag behind the peers.

        Args:
            heal: enters the peers' new window if they have left this one, and returns whether that was possible.
        """
        if not self.following or self._sync.exchanging or (peer := slowest(self._poll().values())) is None:
            return
        if not (_has_left(peer, self._sync.outer_step) and heal()):
            self._keep_up_with(peer)

    def _keep_up_with(self, peer: PeerStatus) -> None:
        outer_step = self._sync.outer_step
        may_skip = not self._clock.passes_all_steps
        if _has_left(peer, outer_step) and may_skip:
            self._sync.skip_to_quorum()  # the next quorum heals us
        elif peer.outer_step == outer_step:
            if may_skip:
                self._sync.skip_to(step_to_reach(peer, self._context.replica))
            if peer.activity is WindowActivity.WAITING and peer.step < peer.quorum_step:
                self._sync.cut_window()  # the request for a checkpoint came before we started


def _has_left(peer: PeerStatus | None, outer_step: int) -> bool:
    return peer is not None and peer.outer_step > outer_step
