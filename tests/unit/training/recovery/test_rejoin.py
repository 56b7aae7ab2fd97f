"""Healing within a window, with real state servers on loopback and trainers that the tests step by hand."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch

from monarch_titan.control.events import ReplicaRejoined, SourceUsed
from monarch_titan.control.in_memory_checkpoint_rules import CopyLocation
from monarch_titan.control.recovery_sources import NextQuorum, PeerCopy, PeerSource, RecoverySources
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum import snapshot_requests, state_server
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.peer_status import (
    PeerStatus,
    WindowActivity,
    newest,
    obstacle,
    slowest,
    snapshot_step,
    step_to_reach,
)
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StatePart, StateScope, StateTable
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import digest
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.connection import PeerRefused
from monarch_titan.snapshots.memory_file import WriterMemory
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store import SnapshotLabel
from monarch_titan.training.recovery import recovery, rejoin, trainer_state
from tests.simulators.fake_trainer import FakeTrainer
from tests.support import outer_steps
from tests.support.stores import context_of, until

WINDOW, SECONDS = 8, 60
STATUS = PeerStatus(
    activity=WindowActivity.TRAINING,
    outer_step=3,
    lineage="",
    step=110,
    quorum_step=200,
    step_seconds=0.25,
    readers=[0, 1],
    members=[0, 1],
)


@pytest.mark.parametrize(
    ("changes", "step"),
    [
        ({}, 113),
        ({"step_seconds": 5.0}, 111),
        ({"snapshot": 105}, 105),
        ({"step": 190}, None),
        ({"readers": [0, 0]}, None),
        ({"activity": WindowActivity.WAITING}, None),
    ],
)
def test_snapshot_step(changes, step):
    peer = replace(STATUS, **changes)
    assert (None if obstacle(peer, 1, fixed_batch=False) else snapshot_step(peer, notice=0.5)) == step


@pytest.mark.parametrize(
    ("changes", "step"), [({}, 110), ({"members": [0]}, 112), ({"members": [0], "step": 199}, 200)]
)
def test_replica_leads_only_if_the_quorum_would_not_wait_for_it(changes, step):
    assert step_to_reach(replace(STATUS, **changes), 1) == step


def test_pace_comes_from_the_slowest_peer_that_skips_no_steps():
    assert slowest([replace(STATUS, step=101, following=True), replace(STATUS, step=120), STATUS]) == STATUS


def test_peer_that_is_behind_or_has_cut_its_window_sets_no_pace():
    assert newest({0: replace(STATUS, outer_step=2), 1: STATUS}) == {1: STATUS}
    assert slowest([replace(STATUS, step=101, activity=WindowActivity.WAITING), STATUS]) == STATUS


def test_no_snapshot_is_ordered_whose_transfer_would_outlast_the_window():
    assert snapshot_step(STATUS, notice=0.5, transfer=19) == 113
    assert snapshot_step(STATUS, notice=0.5, transfer=20) is None


def test_order_is_fulfilled_once_and_at_its_step():
    source = snapshot_requests.SnapshotRequests(release=lambda label: None, at_end=lambda: False)
    source.publish(STATUS)
    with source.before_step(112) as order:
        assert [source.begin_step(step) for step in (111, 112, 113)] == [None, order, None]
        source.end_window()
        assert not order.label.done(), "a snapshot that is being written is not refused"


class Manager(outer_steps.Manager):
    """A manager whose quorums have one member."""

    publish_step, note_rejoined = ReplicaManager.publish_step, ReplicaManager.note_rejoined

    def __init__(self, context, monarch, clock):
        super().__init__(outer_steps.Peers(1), 0)
        writer, timeout = SnapshotWriter(context, monarch), timedelta(seconds=SECONDS)
        self.server = state_server.StateServer(writer, "127.0.0.1", timeout, lambda: clock.at_end)
        self.context, self.members = context, []
        self.adopt_members = lambda members: None
        self.on_all_ranks = lambda healed: healed

    def start_quorum(self, stand_ins):
        self.server.board.end_window()


class Member(outer_steps.Replica):
    """A trainer with the parts of a TrainLoop that StateRecovery and WindowRejoin use."""

    def __init__(self, replica, peers, copies=()):
        self.trainer, self.reports, self.monarch = FakeTrainer(7 if peers or copies else 0), [], Monarch()
        for scheduler in self.trainer.lr_schedulers.schedulers:
            scheduler.lr_lambdas = [lambda step: 1 / (1 + step)] * len(scheduler.lr_lambdas)
        running = PeerSource(addresses={peer.context.replica: {0: peer.manager.server.address} for peer in peers})
        order = RecoverySources((*copies, running, NextQuorum()))
        self.context = context_of(replica, report=self.reports.append, sources=order)
        clock = self.clock = StepClock(self.trainer, SimpleNamespace(steps=100))
        manager, model = Manager(self.context, self.monarch, clock), torch.nn.ModuleList(self.trainer.model_parts)
        super().__init__(manager, model, sync_steps=WINDOW, clock=clock)
        readers = StatePart(
            "batches", StateScope.SHARED, lambda: {"readers": self.seen.owners.by_shard}, lambda _: None
        )
        table = self.table = StateTable([*self.trainer.parts(), readers, *self.sync.parts()])
        self.source, self.writer = manager.server.board, manager.server.writer
        self.writer.before_update()
        self.rejoin = rejoin.WindowRejoin(manager, clock, self.sync, table, self.batches, self.seen, 600)
        self.recovery = recovery.StateRecovery(
            self.context, self.monarch, clock, table, self.sync, self.writer.slots, self.rejoin
        )

    def heal(self):
        """Try the sources, and return whether one has given a state within the window."""
        self.recovery.load()
        return self.rejoin.following

    def copy(self, **fields):
        """Write a copy, and return it as a source for peers."""
        label = SnapshotLabel(self.trainer.step, self.manager.step, self.seen.lineage, "writer", 0)
        self.writer.start(Snapshot(self.table.save(StateScope.OWN_COPY)), label).result(SECONDS)
        location = CopyLocation(writer="writer", stores=(self.writer.slots.address(),))
        return PeerCopy(replica=self.context.replica, location=location, **fields)

    def used(self):
        return [(each.source, each.passed_over) for each in self.reports if isinstance(each, SourceUsed)]

    def note(self, outcome):
        super().note(outcome)
        self.rejoin.begin_window()

    def step(self, count=1):
        for _ in range(count):
            self.rejoin.between_steps()
            self.writer.before_update()
            self.trainer.train_step()
            self.sync.count_steps(1, trained=True)
            self.recovery.follow()
            self.outer_steps()

    def await_reservation(self):
        until(lambda: self.source.status().snapshot == self.trainer.step + 1)

    def serve(self, call):
        """Run a peer's call, and take the step before which it reserves a snapshot."""
        result = tasks.start(call)
        self.await_reservation()
        self.step()
        return result.result(SECONDS)

    def await_release(self):
        until(lambda: self.source.status().snapshot is None)

    def moments(self):
        return digest(trainer_state.optimizer_tensors(self.trainer.optimizers))

    def sources(self):
        return [event.source for event in self.reports if isinstance(event, ReplicaRejoined)]


@pytest.fixture
def member(monkeypatch, new_store):
    """Return a factory of members on hosts of their own.

    One with sources is replica 0, and is returning. One without is two steps into its second window.
    """
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(snapshot_requests, "statistics", SimpleNamespace(median=lambda _: 1000.0))
    monkeypatch.setattr(state_server, "PEER_STATUS_SECONDS", SECONDS)
    numbers = itertools.count(1)
    with contextlib.ExitStack() as servers:

        def make(*peers, copies=()):
            store = new_store()
            made = Member(0 if peers or copies else next(numbers), peers, copies)
            made.store = store
            servers.callback(made.manager.server.shutdown, wait=False)
            if not (peers or copies):
                made.rejoin.publish()
                made.step(WINDOW + 2)
            return made

        yield make


def test_healed_replica_has_the_global_parameters_and_the_moments_of_one_step(member, monkeypatch):
    write = WriterMemory.write
    monkeypatch.setattr(WriterMemory, "write", lambda *each: time.sleep(0.005) or write(*each))
    peer = member()
    back, moments, mean = member(peer), peer.moments(), peer.model[0].mean.clone()
    assert peer.serve(back.heal)
    assert back.moments() == moments != peer.moments()
    assert torch.equal(back.model[0].mean, mean)
    assert digest(back.model.parameters()) == back.sync.digest() == peer.sync.digest()
    assert back.sync.optimizer_digest() == peer.sync.optimizer_digest()
    assert (back.trainer.step, back.manager.step, back.sources()) == (peer.trainer.step, 1, [1])
    peer.await_release()


def test_peer_trains_while_its_state_is_on_its_way(member, monkeypatch):
    view, trained = WriterMemory.view, threading.Event()
    monkeypatch.setattr(WriterMemory, "view", lambda *each: trained.wait(SECONDS) and view(*each))
    peer = member()
    back, moments = member(peer), peer.moments()
    healed = tasks.start(back.heal)
    peer.await_reservation()
    peer.step(3)
    trained.set()
    assert healed.result(SECONDS) and back.moments() == moments


@pytest.mark.parametrize("alive", [True, False])
def test_copy_of_a_peer_is_read_without_that_peer(member, alive):
    peer, other = member(), member()
    copy, moments = peer.copy(), peer.moments()
    for each in (peer, other):
        each.step(2)
    if not alive:
        peer.manager.server.shutdown()
    back = member(peer, other, copies=[copy])
    assert back.heal() and back.used() == [("peer's copy", {})] and back.sources() == [1]
    assert (back.moments(), back.trainer.step) == (moments, other.trainer.step)
    assert digest(back.model.parameters()) == back.sync.digest() == other.sync.digest()


def test_copy_of_an_earlier_window_is_passed_over(member):
    peer = member()
    back = member(peer, copies=[peer.copy()])
    peer.step(WINDOW)
    assert peer.serve(back.heal) and back.sync.digest() == peer.sync.digest()
    assert back.used() == [("peer", {"peer's copy": "none is from the current window"})]


@pytest.mark.parametrize(("restart_step", "healed"), [(WINDOW + 2, True), (WINDOW + 3, False), (None, False)])
def test_without_a_running_peer_a_copy_counts_only_if_all_restart_from_it(member, restart_step, healed):
    assert member(copies=[member().copy(restart_step=restart_step)]).heal() == healed


def test_restart_with_a_fixed_global_batch_takes_no_copy_of_a_peer(member):
    back = member(copies=[member().copy(restart_step=WINDOW + 2)])
    back.monarch.global_batch = "fixed"
    assert not back.heal()


def test_slow_replica_skips_steps_and_gets_the_weight_of_those_it_trained(member):
    peer = member()
    back = member(peer)
    peer.serve(back.heal)
    peer.step(3)
    back.step()
    assert back.trainer.step == peer.trainer.step
    assert back.trainer.lr_schedulers.get_metrics() == peer.trainer.lr_schedulers.get_metrics()
    back.step(2)
    assert [outcome.weight for outcome in back.outcomes] == [3 / WINDOW]
    assert not back.rejoin.following


def test_replica_that_missed_the_outer_step_heals_again(member):
    peer = member()
    back = member(peer)
    peer.serve(back.heal)
    peer.step(WINDOW)
    peer.serve(back.step)
    assert (back.sync.digest(), back.trainer.step, back.outcomes) == (peer.sync.digest(), peer.trainer.step, [])


def test_replica_joins_a_quorum_that_its_peers_have_requested_early(member):
    peer = member()
    back = member(peer)
    peer.serve(back.heal)
    peer.source.end_window()
    back.step()
    assert [outcome.weight for outcome in back.outcomes] == [1 / 4]


def test_another_peer_serves_if_the_host_of_the_source_fails(member):
    first, second = member(), member()
    back = member(first, second)
    healed = tasks.start(back.heal)
    first.await_reservation()
    first.store.close()
    first.step()
    assert second.serve(healed.result)
    assert back.sources() == [2]


def test_state_is_not_loaded_unless_all_ranks_have_theirs(member, monkeypatch):
    peer = member()
    back = member(peer)
    before = back.sync.digest()
    monkeypatch.setattr(recovery, "from_all_ranks", lambda own: peer.source.end_window() or [own, "it has failed"])
    assert not peer.serve(back.heal)
    assert (back.sync.digest(), back.trainer.step, back.sources()) == (before, 0, [])


@pytest.mark.parametrize("end", ["window", "run"])
def test_replica_stops_waiting_for_a_step_that_does_not_come(member, end):
    peer = member()
    healed = tasks.start(member(peer).heal)
    peer.await_reservation()
    if end == "window":
        peer.source.end_window()
    else:
        peer.clock.end_here(interrupted=False)
    assert not healed.result(SECONDS)


def test_peer_without_a_state_is_not_a_source(member):
    assert not member(member(member())).heal()


def test_fixed_global_batch_is_not_exceeded_after_a_missed_quorum(member):
    peer = member()
    peer.source.update(members=[1])
    back = member(peer)
    back.monarch.global_batch = "fixed"
    assert not tasks.start(back.heal).result(SECONDS)


def test_rank_refuses_a_past_step_and_a_second_snapshot(member):
    peer = member()
    step = peer.trainer.step
    with pytest.raises(PeerRefused), peer.source.before_step(step):
        pass
    with peer.source.before_step(step + 1) as order, peer.source.before_step(step + 1) as same:
        assert order is same
        with pytest.raises(PeerRefused), peer.source.before_step(step + 2):
            pass


@pytest.mark.parametrize("reason", ["outer step during the transfer", "a peer reads its data", "heal_within_window is"])
def test_copy_of_a_peer_is_not_loaded_if_its_window_cannot_be_entered(member, monkeypatch, reason):
    peer = member()
    if "reads" in reason:
        peer.seen.owners.by_shard[0] = 1
    back = member(peer, copies=[peer.copy()])
    if "transfer" in reason:
        back.sync.wait_for_all_ranks = lambda: peer.step(WINDOW)
    back.monarch.recovery = replace(back.monarch.recovery, heal_within_window="window" not in reason)
    monkeypatch.setattr(recovery, "NOTICE_SECONDS", ())
    assert not back.heal()
    assert reason in back.recovery._passed_over["peer's copy"]


def test_replica_that_missed_the_outer_step_and_cannot_heal_hurries_to_the_quorum(member):
    peer = member()
    back = member(peer, copies=[peer.copy()])
    assert back.heal()
    peer.step(WINDOW)
    back.rejoin.follow(heal=lambda: False)
    assert back.trainer.step == 2 * WINDOW
