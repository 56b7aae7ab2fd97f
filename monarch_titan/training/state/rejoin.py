"""Rejoining within a window: a restarted replica trains again without waiting for the next outer step.

The global parameters and the outer optimizer do not change between outer steps, so a peer can serve them at any time.
The returning replica starts from them with that peer's inner optimizer. Until the next quorum it skips the steps by
which it lags behind its peers, but not their data, and each skipped step lowers its weight in the outer step.

Rank 0 asks the peers and decides for all ranks. If no peer can help, the replica heals in the next quorum.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from http.client import HTTPException
from typing import TYPE_CHECKING, Any, TypeVar

import torch.distributed as dist

from monarch_titan import titan
from monarch_titan.control import tasks
from monarch_titan.control.events import ReplicaRejoined, StateAdopted, StateServed
from monarch_titan.errors import one_line
from monarch_titan.training.state import healing
from monarch_titan.training.state.peer_status import (
    MIN_REMAINING_SECONDS,
    NOTICE_SECONDS,
    Activity,
    PeerStatus,
    newest,
    slowest,
    snapshot_step,
    step_to_reach,
)
from monarch_titan.training.state_transport import fetch_status

if TYPE_CHECKING:
    from monarch_titan.training.membership import Membership
    from monarch_titan.training.sync.diloco import OuterSync

logger = logging.getLogger(__name__)

T = TypeVar("T")

POLL_SECONDS = 0.05


class Rejoin:
    """Brings this replica into its peers' window, and serves returning peers. All ranks call its methods together."""

    def __init__(self, membership: Membership, sync: OuterSync) -> None:
        self._membership, self._sync = membership, sync
        self._trainer, self._manager, self._context = membership.trainer, membership.manager, membership.context
        self._source = self._manager.server.source
        self._peers = dict(self._context.peers)
        """The peers that have answered all requests so far."""
        self._wait_seconds = self._trainer.config.monarch.recovery.stall_timeout_seconds
        self.following = False
        """True from rejoining until the next outer step commits."""
        for optimizer in self._trainer.optimizers.optimizers:
            optimizer.register_step_pre_hook(self._wait_for_snapshot)
        self._context.report(StateServed(**self._context.ids(), address=self._manager.server.address))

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
            readers=list(seen.readers.readers),
            members=self._manager.members,
            following=self.following,
        )
        self._source.publish(status)

    def _quorum_step(self) -> int:
        return min(self._trainer.step + self._sync.steps_to_quorum, titan.facts(self._trainer.config).steps)

    def begin_window(self) -> None:
        """Stop following the peers after a committed outer step."""
        self.following = False
        self.publish()

    def between_steps(self) -> None:
        """Publish the next step, and start a snapshot if a peer has reserved one before it."""
        trainer = self._trainer
        if (snapshot := self._source.begin_step(trainer.step + 1)) is None:
            return
        state = self._manager.live_state(without="model") | {"model": healing.buffers(trainer)}
        outer = [tensor for part in self._sync.fragments for tensor in (*part.globals, *part.optimizer_tensors())]
        self._source.take(snapshot, state, healing.optimizer_tensors(trainer), outer)

    def _wait_for_snapshot(self, *_: object) -> None:
        if not self._source.optimizer_copied.is_set():
            with self._manager.waiting():
                self._source.optimizer_copied.wait()

    # Asking the peers ------------------------------------------------------------------------------------------------

    def peers(self) -> PeerStatus | None:
        """Return the slowest peer at the newest outer step once its exchange has ended, or None if no peer answers."""
        return slowest(self._poll(lambda peer: peer.activity is Activity.EXCHANGING).values())

    def _poll(self, unsettled: Callable[[PeerStatus], bool] = lambda _: False) -> dict[int, PeerStatus]:
        """Return the peers at the newest outer step, after waiting while all of them are ``unsettled``."""
        deadline = time.monotonic() + self._wait_seconds

        def ask() -> dict[int, PeerStatus] | None:
            peers = newest(self._statuses())
            patient = time.monotonic() < deadline and not self._context.end_requested
            return None if patient and peers and all(map(unsettled, peers.values())) else peers

        with self._manager.waiting():
            while (peers := _from_rank_0(ask)) is None:
                time.sleep(POLL_SECONDS)
        return peers

    def _statuses(self) -> dict[int, PeerStatus]:
        requests = {peer: tasks.start(lambda at=address: fetch_status(at)) for peer, address in self._peers.items()}
        statuses = {}
        for peer, request in requests.items():
            try:
                if (status := request.result()) is not None:
                    statuses[peer] = status
            except (OSError, HTTPException) as error:
                logger.info("replica %d does not answer: %s", peer, one_line(error))
                del self._peers[peer]
        return statuses

    # Returning -------------------------------------------------------------------------------------------------------

    def heal(self) -> bool:
        """Load a peer's state and enter its window. Returns False, with our state unchanged, if no peer can help."""
        monarch = self._trainer.config.monarch
        if not monarch.recovery.heal_within_window:
            return False
        replica, fixed_batch, transfer = self._context.replica, monarch.global_batch == "fixed", 0.0
        for attempt, notice in enumerate(NOTICE_SECONDS):
            offers = [
                (peer, step)
                for peer, status in self._poll(self._can_serve_soon).items()
                # After a quorum without us, the peers have divided a fixed global batch among themselves.
                if (status.waits_for(replica) or not fixed_batch)
                and (step := snapshot_step(status, replica, notice=notice, transfer=transfer)) is not None
            ]
            if not offers:
                break
            source, step = offers[attempt % len(offers)]
            begin = time.monotonic()
            if self._load_from(source, step):
                self.enter(source)
                return True
            transfer = _from_rank_0(lambda begin=begin: time.monotonic() - begin)
        return False

    def _can_serve_soon(self, peer: PeerStatus) -> bool:
        """Return whether a peer is about to start a window, or to time a step, that may be worth joining."""
        if peer.step_seconds is None:
            return peer.activity is Activity.TRAINING
        return peer.activity is Activity.EXCHANGING and self._sync.interval * peer.step_seconds > MIN_REMAINING_SECONDS

    def _load_from(self, source: int, step: int) -> bool:
        """Fetch a peer's snapshot. If every rank received its part within the same window, load the snapshot."""
        state = None
        with self._manager.waiting():
            try:
                state = self._manager.server.fetch_snapshot(self._context.peers[source], step, self._wait_seconds)
            except (OSError, HTTPException) as error:
                logger.info("could not heal from replica %d before step %d: %s", source, step, one_line(error))
            if not self._manager.on_all_ranks(state is not None):
                return False
        assert state is not None
        if _has_left(slowest(self._poll().values()), state["manager"]["step"]):
            return False
        with self._manager.waiting():
            self._source.end_window()
            self._manager.load_live_state(state)
            self._sync.restart_from_globals()
            self._membership.batches.rejoin()
        return True

    def enter(self, source: int | None = None) -> None:
        """Join the peers' window with the state that was just loaded, from the peer ``source`` or from our own copy."""
        context, outer_step = self._context, self._manager.current_step()
        self._manager.must_heal, self.following = False, True
        context.report(StateAdopted(**context.ids(), outer_step=outer_step, lineage=self._membership.seen.lineage))
        if (peer := slowest(self._poll().values())) is not None:
            self._manager.adopt_members(peer.members)
            self._keep_up_with(peer)
        self.publish()
        if context.rank == 0:
            step = self._trainer.step
            context.report(ReplicaRejoined(replica=context.replica, outer_step=outer_step, step=step, source=source))

    def follow(self) -> None:
        """After an inner step in the window that we rejoined, skip the steps by which we lag behind the peers."""
        if not self.following or self._sync.exchanging or (peer := slowest(self._poll().values())) is None:
            return
        if not (_has_left(peer, self._manager.current_step()) and self.heal()):
            self._keep_up_with(peer)

    def _keep_up_with(self, peer: PeerStatus) -> None:
        outer_step = self._manager.current_step()
        if _has_left(peer, outer_step):
            self.skip_to(self._quorum_step())  # the next quorum heals us
        elif peer.outer_step == outer_step:
            self.skip_to(step_to_reach(peer, self._context.replica))
            if peer.activity is Activity.WAITING and peer.step < peer.quorum_step:
                self._sync.cut_window()  # the request for a checkpoint came before we started

    def skip_to(self, step: int) -> None:
        """Advance to a later step of this window without training."""
        if (steps := step - self._trainer.step) <= 0:
            return
        self._sync.count_steps(steps, trained=False)
        self._trainer.step = step
        self._source.update(step=step)  # or a returning peer would take our wait for a quorum for a cut window
        healing.advance_schedule(self._trainer, steps)


def _has_left(peer: PeerStatus | None, outer_step: int) -> bool:
    """Return whether a peer has committed the outer step after ``outer_step``."""
    return peer is not None and peer.outer_step > outer_step


def _from_rank_0(call: Callable[[], T]) -> T:
    """Run ``call`` on rank 0 and return its result on all ranks of the replica."""
    result: list[Any] = [call() if dist.get_rank() == 0 else None]
    if dist.get_world_size() > 1:
        dist.broadcast_object_list(result, src=0)
    return result[0]
