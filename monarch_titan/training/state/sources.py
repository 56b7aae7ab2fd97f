"""The return of a replica: it tries the controller's list of sources until one of them gives it a state.

All ranks of the replica try each source together, and load a state only once all of them have theirs.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Generator, Iterable
from typing import TYPE_CHECKING, Any

from monarch_titan.control.copies import CopyLocation, CopyLost
from monarch_titan.control.events import CopyRestored, ReplicaRejoined, SourceUsed, StateAdopted
from monarch_titan.control.sources import NextQuorum, OwnCopy, PeerCopy, Peers, Saved, Source
from monarch_titan.errors import one_line
from monarch_titan.store.slots import Place, RankSlots, Received
from monarch_titan.store.store import Label
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.state.contents import OWN, Contents
from monarch_titan.training.state.healing import PARAMETERS
from monarch_titan.training.state.peer_status import (
    NOTICE_SECONDS,
    SHARD_TAKEN,
    WINDOW_OVER,
    PeerStatus,
    obstacle,
    slowest,
    snapshot_step,
)
from monarch_titan.training.state.rejoin import Rejoin
from monarch_titan.training.state.server import TORCHFT
from monarch_titan.training.tensors import from_all_ranks, from_rank_0

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

logger = logging.getLogger(__name__)

EVERY_STEP = "the peers average their gradients at every step"
NO_ANSWER = "no peer with a state answers"
LEFT = "the peers have taken an outer step since"

Reading = Callable[[], contextlib.AbstractContextManager[Received]]


class Unusable(Exception):
    """A source cannot give this replica a state, which is unchanged. All ranks raise it together."""


class StateSources:
    """Gives a built trainer its state."""

    def __init__(self, trainer: MonarchTrainer, context: ReplicaContext, slots: RankSlots, contents: Contents) -> None:
        self._trainer, self._context, self._slots, self._contents = trainer, context, slots, contents
        self._monarch, self._membership = trainer.config.monarch, trainer.membership
        self._passed_over = dict(context.sources.missing)
        if self._membership is not None and self._membership.rejoin is not None:
            self._membership.rejoin.heal = self._heal_again

    def load(self) -> None:
        """Take the state of the first usable source. Raises CopyLost if there is none."""
        if not self._first_of(self._context.sources.order):
            raise CopyLost
        self._slots.release()  # without copies, this frees what an earlier attempt has left

    def _heal_again(self) -> bool:
        self._passed_over = {"own state": LEFT}
        return self._first_of(each for each in self._context.sources.order if isinstance(each, PeerCopy | Peers))

    def _first_of(self, sources: Iterable[Source]) -> bool:
        for source in sources:
            try:
                match source:
                    case OwnCopy():
                        self._own_copy(source)
                    case PeerCopy():
                        self._peer_copy(source)
                    case Peers():
                        self._running_peer(source)
                    case NextQuorum():
                        self._next_quorum(source)
                    case Saved() if self._context.attempt:  # TorchTitan has loaded it
                        self._report_used(source, source.step)
            except Unusable as reason:
                logger.info("cannot use the source %r: %s", source.name, reason)
                self._passed_over.setdefault(source.name, str(reason))
            else:
                return True
        return False

    # The sources -----------------------------------------------------------------------------------------------------

    def _own_copy(self, source: OwnCopy) -> None:
        context, heals = self._context, self._context.sources.heals
        places = self._on_all_hosts(context.replica, source.location)
        if not places:
            raise Unusable("not all of its ranks can find theirs")
        self._slots.kept = _newest(places).slot  # whatever is loaded must not replace it
        if not (labels := [label for label in places if label.step >= source.min_step]):
            raise Unusable("it is older than the checkpoint")
        if heals and not (labels := _with_state_of(self._rejoin().settled_peer(), labels)):
            raise Unusable(LEFT)
        label = _newest(labels)
        with self._on_all_ranks(functools.partial(self._slots.read, places[label])) as received:
            self._contents.load(received.parts)
        self._slots.kept = label.slot
        self._report_used(source, label.step, transport=received.transport)
        if context.rank == 0:
            context.report(CopyRestored(replica=context.replica, step=label.step, outer_step=label.outer_step))
        self._continue(None, received.transport)

    def _peer_copy(self, source: PeerCopy) -> None:
        peers = self._rejoin(heals=True).peers()
        restarts = not peers and source.restart_step is not None and self._monarch.global_batch != "fixed"
        if not restarts:
            self._joinable(peers)
        places = self._on_all_hosts(source.replica, source.location)
        if restarts:
            labels = [label for label in places if label.step == source.restart_step]
        else:
            labels = _with_state_of(slowest(peers.values()), places)
        if not labels:
            raise Unusable("no peer has one from this window")
        assert self._membership is not None
        server = self._membership.manager.server

        def read() -> contextlib.AbstractContextManager[Received]:
            address = None
            with contextlib.suppress(OSError):  # only a living rank offers RDMA
                if source.replica in peers and self._slots.rdma is not None and self._slots.rdma.works():
                    address = self._data_address(source.replica)
            return server.read(
                places[_newest(labels)], lambda name: name != PARAMETERS and not name.startswith(OWN), address
            )

        self._enter_with(read, source, source.replica)

    def _running_peer(self, source: Peers) -> None:
        rejoin, transfer, problem = self._rejoin(heals=True), 0.0, Unusable(WINDOW_OVER)
        for attempt, notice in enumerate(NOTICE_SECONDS):
            peers = self._joinable(rejoin.peers())
            steps = {peer: snapshot_step(status, notice=notice, transfer=transfer) for peer, status in peers.items()}
            if not (offers := [(peer, step) for peer, step in steps.items() if step is not None]):
                raise Unusable(WINDOW_OVER)
            (peer, step), begin = offers[attempt % len(offers)], time.monotonic()
            try:
                return self._enter_with(functools.partial(self._order, peer, step), source, peer)
            except Unusable as error:
                logger.info("could not heal from replica %d before step %d: %s", peer, step, error)
                problem = Unusable(str(error))
            transfer = from_rank_0(lambda begin=begin: time.monotonic() - begin)  # type: ignore[misc]
        raise problem

    def _next_quorum(self, source: NextQuorum) -> None:
        assert self._membership is not None
        manager = self._membership.manager
        manager.on_first_state = lambda: self._report_used(
            source, self._trainer.step, transport=manager.server.transport
        )

    # Their common steps ----------------------------------------------------------------------------------------------

    def _rejoin(self, *, heals: bool = False) -> Rejoin:
        if self._membership is None or self._membership.rejoin is None:
            raise Unusable(EVERY_STEP)
        if heals and not self._monarch.recovery.heal_within_window:
            raise Unusable("monarch.recovery.heal_within_window is false")
        return self._membership.rejoin

    def _joinable(self, peers: dict[int, PeerStatus]) -> dict[int, PeerStatus]:
        """Return the peers whose window this replica can enter, at least one."""
        replica, fixed = self._context.replica, self._monarch.global_batch == "fixed"
        obstacles = {peer: obstacle(status, replica, fixed_batch=fixed) for peer, status in peers.items()}
        if all(obstacles.values()):
            raise Unusable(next(iter(obstacles.values()), NO_ANSWER))
        return {peer: status for peer, status in peers.items() if not obstacles[peer]}

    def _on_all_hosts(self, replica: int, location: CopyLocation) -> dict[Label, Place]:
        """Return this rank's places of a replica's copies, for the copies of which all ranks find theirs."""
        with self._context.progress.waiting():
            holders = location.holders(self._context.rank // self._monarch.procs_per_host)
            found = self._slots.find(replica, location.writer, holders)
            return {label: found[label] for label in set.intersection(*from_all_ranks(set(found)))}

    def _data_address(self, peer: int) -> str:
        """Return the address of this rank's counterpart on the data network. Raises OSError."""
        assert self._membership is not None
        address = self._context.sources.peers(self._context.rank)[peer]
        if (status := self._membership.manager.server.status_of(address)) is None:
            raise ConnectionError("the peer has no state")
        return status.address

    def _order(self, peer: int, step: int) -> contextlib.AbstractContextManager[Received]:
        assert self._membership is not None
        wait_seconds = self._monarch.recovery.stall_timeout_seconds
        return self._membership.manager.server.order(self._data_address(peer), "step", step, wait_seconds)

    @contextlib.contextmanager
    def _on_all_ranks(self, read: Reading) -> Generator[Received]:
        """Yield this rank's state if all ranks have received theirs."""
        with contextlib.ExitStack() as stack:
            with self._context.progress.waiting():
                received, problem = Received({}, ""), ""
                try:
                    received = stack.enter_context(read())
                except OSError as error:
                    problem = f"its transfer failed: {one_line(error)}"
                # A transfer may take longer than a collective of the replica may wait.
                if self._membership is not None:
                    self._membership.manager.on_all_ranks(not problem)
                if problem := max(from_all_ranks(problem)):
                    raise Unusable(problem)
            yield received
            received.parts.clear()

    def _enter_with(self, read: Reading, source: Source, peer: int) -> None:
        """Enter the peers' window with a peer's snapshot, unless that window has ended meanwhile."""
        rejoin, replica = self._rejoin(), self._context.replica
        with self._on_all_ranks(read) as received:
            if rejoin.have_left(received.parts[TORCHFT]["step"]):
                raise Unusable("the peers have taken an outer step during the transfer")
            if received.parts["batches"]["readers"][replica] != replica:
                raise Unusable(SHARD_TAKEN)
            with self._context.progress.waiting():
                rejoin.load(received.parts)
        self._report_used(source, self._trainer.step, peer=peer, transport=received.transport)
        self._continue(peer, received.transport)

    def _continue(self, peer: int | None, transport: str) -> None:
        """Tell the controller of the state that was loaded, and catch up with running peers."""
        context, membership, outer_step = self._context, self._membership, 0
        if membership is not None:
            outer_step = membership.manager.current_step()
            context.report(StateAdopted(**context.ids(), outer_step=outer_step, lineage=membership.seen.lineage))
        if context.sources.heals:
            self._rejoin().enter()
        if context.rank == 0:
            where = {"replica": context.replica, "outer_step": outer_step, "step": self._trainer.step}
            context.report(ReplicaRejoined(**where, source=peer, transport=transport))

    def _report_used(self, source: Source, step: int, **fields: Any) -> None:
        if self._context.rank == 0:
            better = {name: reason for name, reason in self._passed_over.items() if name != source.name}
            replica = self._context.replica
            self._context.report(
                SourceUsed(replica=replica, source=source.name, step=step, passed_over=better, **fields)
            )


def _newest(labels: Iterable[Label]) -> Label:
    return max(labels, key=lambda label: label.number)


def _with_state_of(peer: PeerStatus | None, labels: Iterable[Label]) -> list[Label]:
    """Return the labels of the copies that have a peer's global state."""
    if peer is None:
        raise Unusable(NO_ANSWER)
    return [label for label in labels if (label.outer_step, label.lineage) == (peer.outer_step, peer.lineage)]
