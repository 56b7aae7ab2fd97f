"""Rejoining within a window: a restarted replica trains again without waiting for the next outer step.

The global parameters and the outer optimizer do not change between outer steps, so any snapshot of the window has them.
The returning replica starts from them with that snapshot's inner optimizer. Until the next quorum it skips the steps by
which it lags behind its peers, but not their data, and each skipped step lowers its weight in the outer step.

Rank 0 asks the peers and decides for all ranks.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from monarch_titan.control.events import StateServed
from monarch_titan.errors import one_line
from monarch_titan.runtime import tasks
from monarch_titan.store.snapshot import Parts, Snapshot
from monarch_titan.titan import installed
from monarch_titan.training.state import healing
from monarch_titan.training.state.peer_status import (
    MIN_REMAINING_SECONDS,
    Activity,
    PeerStatus,
    newest,
    slowest,
    step_to_reach,
)
from monarch_titan.training.tensors import from_rank_0

if TYPE_CHECKING:
    from monarch_titan.training.membership import Membership
    from monarch_titan.training.sync.diloco import OuterSync

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.05


class Rejoin:
    """Brings this replica into its peers' window, and serves returning peers. All ranks call its methods together."""

    def __init__(self, membership: Membership, sync: OuterSync) -> None:
        self._membership, self._sync = membership, sync
        self._trainer, self._manager, self._context = membership.trainer, membership.manager, membership.context
        self._server, self._board = self._manager.server, self._manager.server.board
        self._peers = self._context.sources.peers(self._context.rank)
        """The peers that have answered all requests so far."""
        self._wait_seconds = self._trainer.config.monarch.recovery.stall_timeout_seconds
        self.following = False
        """True from rejoining until the next outer step commits."""
        self.heal: Callable[[], bool] = lambda: False
        """Enters the peers' current window with a peer's state, and returns whether that was possible."""
        self._context.report(StateServed(**self._context.ids(), address=self._server.address))

    # Serving ---------------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Publish the current window to returning peers."""
        seen, step = self._membership.seen, self._trainer.step
        status = PeerStatus(
            activity=Activity.EXCHANGING if self._sync.exchanging else Activity.TRAINING,
            outer_step=self._manager.current_step(),
            lineage=seen.lineage,
            step=step,
            quorum_step=self._quorum_step(),
            step_seconds=None,
            readers=list(seen.owners.by_shard),
            members=self._manager.members,
            following=self.following,
        )
        self._board.publish(status)

    def _quorum_step(self) -> int:
        return min(self._trainer.step + self._sync.steps_to_quorum, installed.titan_options(self._trainer.config).steps)

    def begin_window(self) -> None:
        """Stop following the peers after a committed outer step."""
        self.following = False
        self.publish()

    def between_steps(self) -> None:
        """Publish the next step, and start a snapshot if a peer has ordered one before it."""
        if (order := self._board.begin_step(self._trainer.step + 1)) is not None:
            snapshot = Snapshot(self._manager.live_state(without=healing.PARAMETERS))
            self._server.writer.start(snapshot).add_done_callback(order.fulfil)

    # Asking the peers ------------------------------------------------------------------------------------------------

    def settled_peer(self) -> PeerStatus | None:
        """Return the slowest peer at the newest outer step once its exchange has ended, or None if no peer answers."""
        return slowest(self._poll(lambda peer: peer.activity is Activity.EXCHANGING).values())

    def peers(self) -> dict[int, PeerStatus]:
        """Return the peers at the newest outer step, after waiting for a window that may be worth joining."""
        return self._poll(self._can_serve_soon)

    def _can_serve_soon(self, peer: PeerStatus) -> bool:
        """Return whether a peer is about to start a window, or to time a step, that may be worth joining."""
        if peer.step_seconds is None:
            return peer.activity is Activity.TRAINING
        return peer.activity is Activity.EXCHANGING and self._sync.interval * peer.step_seconds > MIN_REMAINING_SECONDS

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
        ask = self._server.status_of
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
        self._server.writer.finish()
        self._manager.load_live_state(parts)
        self._sync.restart_from_globals()
        self._membership.batches.rejoin()

    def enter(self) -> None:
        """Join the peers' window with the state that was just loaded."""
        self._manager.must_heal, self.following = False, True
        if (peer := slowest(self._poll().values())) is not None:
            self._manager.adopt_members(peer.members)
            self._keep_up_with(peer)
        self.publish()

    def follow(self) -> None:
        """After an inner step in the window that we rejoined, skip the steps by which we lag behind the peers."""
        if not self.following or self._sync.exchanging or (peer := slowest(self._poll().values())) is None:
            return
        if not (_has_left(peer, self._manager.current_step()) and self.heal()):
            self._keep_up_with(peer)

    def _keep_up_with(self, peer: PeerStatus) -> None:
        outer_step = self._manager.current_step()
        if _has_left(peer, outer_step):
            self.skip_to_quorum()  # the next quorum heals us
        elif peer.outer_step == outer_step:
            self.skip_to(step_to_reach(peer, self._context.replica))
            if peer.activity is Activity.WAITING and peer.step < peer.quorum_step:
                self._sync.cut_window()  # the request for a checkpoint came before we started

    def skip_to_quorum(self) -> int:
        """Advance to the end of this window without training, and return the number of steps."""
        before = self._trainer.step
        self.skip_to(self._quorum_step())
        return self._trainer.step - before

    def skip_to(self, step: int) -> None:
        """Advance to a later step of this window without training."""
        if (steps := step - self._trainer.step) <= 0:
            return
        self._sync.count_steps(steps, trained=False)
        self._trainer.step = step
        self._board.update(step=step)  # or a returning peer would take our wait for a quorum for a cut window
        healing.advance_schedule(self._trainer, steps)


def _has_left(peer: PeerStatus | None, outer_step: int) -> bool:
    return peer is not None and peer.outer_step > outer_step
