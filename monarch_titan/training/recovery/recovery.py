"""The recovery of a replica: it tries the controller's list of sources until one of them has its state.

All ranks of the replica try each source together, and load nothing until every rank has received its own state.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Generator, Iterable
from typing import Any

from monarch_titan.control.events import OWN_STATE, CopyRestored, ReplicaRejoined, SourceUsed
from monarch_titan.control.in_memory_checkpoint_rules import CopyLocation, CopyLost
from monarch_titan.control.recovery_sources import CheckpointSource, NextQuorum, OwnCopy, PeerCopy, PeerSource, Source
from monarch_titan.control.trainer_reports import StateAdopted
from monarch_titan.errors import one_line
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum.peer_status import (
    NOTICE_SECONDS,
    SHARD_TAKEN,
    WINDOW_OVER,
    PeerStatus,
    is_worth_waiting,
    obstacle,
    slowest,
    snapshot_step,
)
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.quorum.state_server import MANAGER
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import from_all_ranks, from_rank_0
from monarch_titan.snapshots.store import SnapshotLabel
from monarch_titan.snapshots.store_client import RankSlots, ReceivedSnapshot, SnapshotPlace
from monarch_titan.training.recovery.rejoin import WindowRejoin

logger = logging.getLogger(__name__)

EVERY_STEP = "the peers average their gradients at every step"
NO_ANSWER = "no running peer answers"
ALL_STEPS = "a trainer with its own code skips no steps, and the peers would wait too long"
LEFT = "the peers have taken an outer step since"

Reading = Callable[[], contextlib.AbstractContextManager[ReceivedSnapshot]]


class UnusableSource(Exception):
    """A source cannot restore this replica, whose state is unchanged. All ranks raise it together."""


class StateRecovery:
    """Restores the state of a built trainer, and keeps it in its peers' window until the next outer step.

    Args:
        rejoin: None if the replica has no windows to share with peers.
    """

    def __init__(
        self,
        context: ReplicaContext,
        monarch: Monarch,
        clock: StepClock,
        table: StateTable,
        sync: ReplicaSync,
        slots: RankSlots,
        rejoin: WindowRejoin | None,
    ) -> None:
        self._context = context
        self._monarch = monarch
        self._clock = clock
        self._table = table
        self._sync = sync
        self._slots = slots
        self._window = rejoin
        self._passed_over = dict(context.sources.missing)
        self._awaited: NextQuorum | None = None
        """The last source, from choosing it until a quorum has healed this replica."""

    def load(self) -> None:
        """Load the first usable source, or choose to heal in the next quorum. Raises CopyLost if there is none."""
        if not self._first_of(self._context.sources.order):
            raise CopyLost
        self._slots.release()  # without copies, this frees what an earlier attempt has left

    def report_healing(self) -> None:
        """After a quorum, report it as the source if it has healed this replica."""
        if self._awaited is not None and not self._sync.needs_peer_state:
            self._report_used(self._awaited, self._clock.step, transport=self._sync.healing_transport)
            self._awaited = None

    # Within a window --------------------------------------------------------------------------------------------------

    @property
    def following(self) -> bool:
        """Whether this replica has entered the current window after its start."""
        return self._window is not None and self._window.following

    def follow(self) -> None:
        """After an inner step in that window, skip the steps by which we lag, or heal again if the peers have left."""
        if self.following:
            self._rejoin().follow(self._heal_again)

    def publish(self) -> None:
        """Show the current window to returning peers."""
        self._rejoin().publish()

    def begin_window(self) -> None:
        """Stop following after a committed outer step, and show the new window."""
        if self._window is not None:
            self._window.begin_window()

    def serve_peers(self) -> None:
        """Before an inner step, start the snapshot that a returning peer has ordered."""
        if self._window is not None:
            self._window.between_steps()

    def _heal_again(self) -> bool:
        self._passed_over = {OWN_STATE: LEFT}
        return self._first_of(each for each in self._context.sources.order if isinstance(each, PeerCopy | PeerSource))

    def _first_of(self, sources: Iterable[Source]) -> bool:
        for source in sources:
            try:
                match source:
                    case OwnCopy():
                        self._own_copy(source)
                    case PeerCopy():
                        self._peer_copy(source)
                    case PeerSource():
                        self._running_peer(source)
                    case NextQuorum():
                        self._awaited = source
                    case CheckpointSource() if self._context.attempt:  # TorchTitan has loaded it
                        self._report_used(source, source.step)
            except UnusableSource as reason:
                logger.info("cannot use the source %r: %s", source.name, reason)
                self._passed_over.setdefault(source.name, str(reason))
            else:
                return True
        return False

    # The sources -----------------------------------------------------------------------------------------------------

    def _own_copy(self, source: OwnCopy) -> None:
        context = self._context
        heals = self._context.sources.heals
        places = self._on_all_hosts(context.replica, source.location)
        if not places:
            raise UnusableSource("missing on some ranks")
        self._slots.protect(_newest(places).slot)  # a state that is received must not overwrite the newest copy
        if not (labels := [label for label in places if label.step >= source.min_step]):
            raise UnusableSource("older than the checkpoint")
        peer = self._rejoin().settled_peer() if heals else None
        if heals and not (labels := _with_state_of(peer, labels)):
            raise UnusableSource(LEFT)
        label = _newest(labels)
        if peer is not None and self._clock.passes_all_steps and not is_worth_waiting(peer, label.step):
            raise UnusableSource(ALL_STEPS)
        with self._on_all_ranks(functools.partial(self._slots.read, places[label])) as received:
            self._table.load(StateScope.OWN_COPY, received.parts)
        self._slots.protect(label.slot)
        self._report_used(source, label.step, transport=received.transport)
        if context.rank == 0:
            context.report(CopyRestored(replica=context.replica, step=label.step, outer_step=label.outer_step))
        self._report_and_catch_up(None, received.transport)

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
            raise UnusableSource("none is from the current window")
        server = self._rejoin().server
        wanted = {part.name for part in self._table.select(StateScope.WINDOW)}

        def read() -> contextlib.AbstractContextManager[ReceivedSnapshot]:
            address = None
            with contextlib.suppress(OSError):  # only a living rank offers RDMA
                if source.replica in peers and self._slots.rdma is not None and self._slots.rdma.works():
                    address = self._data_address(source.replica)
            return server.read(places[_newest(labels)], wanted.__contains__, address)

        self._enter_with(read, source, source.replica)

    def _running_peer(self, source: PeerSource) -> None:
        rejoin = self._rejoin(heals=True)
        transfer = 0.0
        problem = UnusableSource(WINDOW_OVER)
        for attempt, notice in enumerate(NOTICE_SECONDS):
            peers = self._joinable(rejoin.peers())
            steps = {peer: snapshot_step(status, notice=notice, transfer=transfer) for peer, status in peers.items()}
            if not (offers := [(peer, step) for peer, step in steps.items() if step is not None]):
                raise UnusableSource(WINDOW_OVER)
            peer, step = offers[attempt % len(offers)]
            begin = time.monotonic()
            try:
                return self._enter_with(functools.partial(self._order, peer, step), source, peer)
            except UnusableSource as error:
                logger.info("could not heal from replica %d before step %d: %s", peer, step, error)
                problem = UnusableSource(str(error))
            transfer = from_rank_0(lambda begin=begin: time.monotonic() - begin)  # type: ignore[misc]
        raise problem

    # Their common steps ----------------------------------------------------------------------------------------------

    def _rejoin(self, *, heals: bool = False) -> WindowRejoin:
        if self._window is None:
            raise UnusableSource(EVERY_STEP)
        if heals and self._clock.passes_all_steps:
            raise UnusableSource(ALL_STEPS)
        if heals and not self._monarch.recovery.heal_within_window:
            raise UnusableSource("monarch.recovery.heal_within_window is false")
        return self._window

    def _joinable(self, peers: dict[int, PeerStatus]) -> dict[int, PeerStatus]:
        """Return the peers whose window this replica can enter, at least one."""
        replica = self._context.replica
        fixed = self._monarch.global_batch == "fixed"
        obstacles = {peer: obstacle(status, replica, fixed_batch=fixed) for peer, status in peers.items()}
        if all(obstacles.values()):
            raise UnusableSource(next(iter(obstacles.values()), NO_ANSWER))
        return {peer: status for peer, status in peers.items() if not obstacles[peer]}

    def _on_all_hosts(self, replica: int, location: CopyLocation) -> dict[SnapshotLabel, SnapshotPlace]:
        """Return label -> place of this rank's snapshot, for each copy of ``replica`` that all ranks can find."""
        with self._context.progress.waiting():
            holders = location.holders(self._context.rank // self._monarch.procs_per_host)
            found = self._slots.find(replica, location.writer, holders)
            return {label: found[label] for label in set.intersection(*from_all_ranks(set(found)))}

    def _data_address(self, peer: int) -> str:
        """Return the address of this rank's counterpart on the data network. Raises OSError."""
        address = self._context.sources.peers(self._context.rank)[peer]
        if (status := self._rejoin().server.status_of(address)) is None:
            raise ConnectionError("the peer is still starting")
        return status.address

    def _order(self, peer: int, step: int) -> contextlib.AbstractContextManager[ReceivedSnapshot]:
        wait_seconds = self._monarch.recovery.stall_timeout_seconds
        return self._rejoin().server.order(self._data_address(peer), "step", step, wait_seconds)

    @contextlib.contextmanager
    def _on_all_ranks(self, read: Reading) -> Generator[ReceivedSnapshot]:
        """Yield this rank's state if all ranks have received theirs."""
        with contextlib.ExitStack() as stack:
            with self._context.progress.waiting():
                received = ReceivedSnapshot({}, "")
                problem = ""
                try:
                    received = stack.enter_context(read())
                except OSError as error:
                    problem = f"the transfer failed: {one_line(error)}"
                # A transfer may take longer than a collective of the replica may wait.
                self._sync.wait_for_all_ranks()
                if problem := max(from_all_ranks(problem)):
                    raise UnusableSource(problem)
            yield received
            received.parts.clear()

    def _enter_with(self, read: Reading, source: Source, peer: int) -> None:
        """Enter the peers' window with a peer's snapshot, unless that window has ended meanwhile."""
        rejoin = self._rejoin()
        replica = self._context.replica
        with self._on_all_ranks(read) as received:
            if rejoin.have_left(received.parts[MANAGER]["step"]):
                raise UnusableSource("the peers have taken an outer step during the transfer")
            if received.parts["batches"]["readers"][replica] != replica:
                raise UnusableSource(SHARD_TAKEN)
            with self._context.progress.waiting():
                rejoin.load(received.parts)
        self._report_used(source, self._clock.step, peer=peer, transport=received.transport)
        self._report_and_catch_up(peer, received.transport)

    def _report_and_catch_up(self, peer: int | None, transport: str) -> None:
        """Tell the controller of the state that was loaded, and catch up with running peers."""
        context = self._context
        outer_step = self._sync.outer_step
        if self._sync.has_peers:
            context.report(StateAdopted(**context.ids(), outer_step=outer_step, lineage=self._sync.lineage))
        if context.sources.heals:
            self._rejoin().enter()
        if context.rank == 0:
            where = {"replica": context.replica, "outer_step": outer_step, "step": self._clock.step}
            context.report(ReplicaRejoined(**where, source=peer, transport=transport))

    def _report_used(self, source: Source, step: int, **fields: Any) -> None:
        if self._context.rank == 0:
            better = {name: why for name, why in self._passed_over.items() if name != source.name and why != EVERY_STEP}
            replica = self._context.replica
            self._context.report(
                SourceUsed(replica=replica, source=source.name, step=step, passed_over=better, **fields)
            )


def _newest(labels: Iterable[SnapshotLabel]) -> SnapshotLabel:
    return max(labels, key=lambda label: label.number)


def _with_state_of(peer: PeerStatus | None, labels: Iterable[SnapshotLabel]) -> list[SnapshotLabel]:
    """Return the labels of the copies that have a peer's global state."""
    if peer is None:
        raise UnusableSource(NO_ANSWER)
    return [label for label in labels if (label.outer_step, label.lineage) == (peer.outer_step, peer.lineage)]
