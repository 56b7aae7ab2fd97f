"""Healing within a window, with real state servers on loopback and trainers that the tests step by hand."""

from __future__ import annotations

import contextlib
import threading
import time
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch

from monarch_titan.control import tasks
from monarch_titan.control.events import ReplicaRejoined
from monarch_titan.options.sections import Monarch
from monarch_titan.training import state_source, state_transport
from monarch_titan.training.state import healing, rejoin
from monarch_titan.training.state.peer_status import Activity, PeerStatus, slowest, snapshot_step, step_to_reach
from monarch_titan.training.state_bytes import StateBytes
from monarch_titan.training.state_transport import StateServer, fetch_status
from monarch_titan.training.sync.quorum import ReplicaManager
from monarch_titan.training.tensors import digest
from tests.unit import test_diloco
from tests.unit.test_healing import FakeTrainer

WINDOW, SECONDS = 8, 60
STATUS = PeerStatus(
    activity=Activity.TRAINING,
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
        ({"activity": Activity.WAITING}, None),
    ],
)
def test_snapshot_step(changes, step):
    assert snapshot_step(replace(STATUS, **changes), 1, notice=0.5) == step


@pytest.mark.parametrize(
    ("changes", "step"), [({}, 110), ({"members": [0]}, 112), ({"members": [0], "step": 199}, 200)]
)
def test_replica_leads_only_if_the_quorum_would_not_wait_for_it(changes, step):
    assert step_to_reach(replace(STATUS, **changes), 1) == step


def test_pace_comes_from_the_slowest_peer_that_skips_no_steps():
    assert slowest([replace(STATUS, step=101, following=True), replace(STATUS, step=120), STATUS]) == STATUS


class Manager(test_diloco.Manager):
    """A manager whose quorums have one member."""

    live_state, load_live_state = ReplicaManager.live_state, ReplicaManager.load_live_state

    def __init__(self):
        super().__init__(test_diloco.Peers(1), 0)
        self.server = StateServer("127.0.0.1", timedelta(seconds=SECONDS))
        self._state_functions, self.members = self.registered, []
        self.adopt_members = lambda members: None
        self.on_all_ranks = lambda healed: healed

    def start_quorum(self):
        self.server.source.end_window()

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]


class Member(test_diloco.Replica):
    """A trainer with the parts of a Membership that Rejoin uses."""

    def __init__(self, seed, peers):
        self.trainer, self.reports = FakeTrainer(seed), []
        self.trainer.config = SimpleNamespace(monarch=Monarch(), steps=100)
        for scheduler in self.trainer.lr_schedulers.schedulers:
            scheduler.lr_lambdas = [lambda step: 1 / (1 + step)] * len(scheduler.lr_lambdas)
        super().__init__(Manager(), torch.nn.ModuleList(self.trainer.model_parts), sync_steps=WINDOW)
        healing.register(self.manager, self.trainer)
        self.source = self.manager.server.source
        ids = {"replica": 0, "attempt": 0, "rank": 0}
        addresses = {number: peer.manager.server.address for number, peer in enumerate(peers, 1)}
        self.context = SimpleNamespace(
            **ids, ids=lambda: ids, peers=addresses, report=self.reports.append, end_requested=False
        )
        self.rejoin = rejoin.Rejoin(self, self.sync)
        self.sync.on_step = self.rejoin.follow

    def note(self, outcome):
        super().note(outcome)
        self.rejoin.begin_window()

    def step(self, count=1):
        for _ in range(count):
            self.rejoin.between_steps()
            self.trainer.train_step()
            self.sync.end_step()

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
        return digest(healing.optimizer_tensors(self.trainer))

    def sources(self):
        return [event.source for event in self.reports if isinstance(event, ReplicaRejoined)]


def until(condition):
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.fixture
def member(monkeypatch):
    """Return a factory of members: one with peers is returning, one without is two steps into its second window."""
    monkeypatch.setattr(rejoin, "_from_rank_0", lambda call: call())
    monkeypatch.setattr(rejoin, "titan", SimpleNamespace(facts=lambda config: config))
    monkeypatch.setattr(state_source, "statistics", SimpleNamespace(median=lambda _: 1000.0))
    monkeypatch.setattr(state_transport, "PEER_STATUS_SECONDS", SECONDS)
    with contextlib.ExitStack() as servers:

        def make(*peers):
            made = Member(7 if peers else 0, peers)
            servers.callback(made.manager.server.shutdown, wait=False)
            if not peers:
                made.rejoin.publish()
                made.step(WINDOW + 2)
            return made

        yield make


def test_healed_replica_has_the_global_parameters_and_the_moments_of_one_step(member, monkeypatch):
    copy_tensors = StateBytes.copy_tensors

    def copy_late(self, postpone=()):
        if threading.current_thread() is not threading.main_thread():
            time.sleep(0.1)
        copy_tensors(self, postpone)

    monkeypatch.setattr(StateBytes, "copy_tensors", copy_late)
    peer = member()
    back, moments, mean = member(peer), peer.moments(), peer.model[0].mean.clone()
    assert peer.serve(back.rejoin.heal)
    assert back.moments() == moments != peer.moments()
    assert torch.equal(back.model[0].mean, mean)
    assert digest(back.model.parameters()) == back.sync.digest() == peer.sync.digest()
    assert back.sync.optimizer_digest() == peer.sync.optimizer_digest()
    assert (back.trainer.step, back.manager.step, back.sources()) == (peer.trainer.step, 1, [1])
    peer.await_release()


def test_peer_trains_while_its_outer_state_is_copied(member, monkeypatch):
    copy_tensors, trained = StateBytes.copy_tensors, threading.Event()

    def copy_after_training(self, postpone=()):
        assert postpone or trained.wait(SECONDS)
        copy_tensors(self, postpone)

    monkeypatch.setattr(StateBytes, "copy_tensors", copy_after_training)
    peer = member()
    healed = tasks.start(member(peer).rejoin.heal)
    peer.await_reservation()
    peer.step(3)
    trained.set()
    assert healed.result(SECONDS)


def test_slow_replica_skips_steps_and_gets_the_weight_of_those_it_trained(member):
    peer = member()
    back = member(peer)
    peer.serve(back.rejoin.heal)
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
    peer.serve(back.rejoin.heal)
    peer.step(WINDOW)
    peer.serve(back.step)
    assert (back.sync.digest(), back.trainer.step, back.outcomes) == (peer.sync.digest(), peer.trainer.step, [])


def test_replica_joins_a_quorum_that_its_peers_have_requested_early(member):
    peer = member()
    back = member(peer)
    peer.serve(back.rejoin.heal)
    peer.source.end_window()
    back.step()
    assert [outcome.weight for outcome in back.outcomes] == [1 / 4]


def test_another_peer_serves_if_the_source_fails_during_the_transfer(member):
    first, second = member(), member()
    back = member(first, second)
    healed = tasks.start(back.rejoin.heal)
    first.await_reservation()
    first.manager.server.shutdown()  # the open connection still delivers the structure, but no tensor arrives
    first.step()
    assert second.serve(healed.result)
    assert back.sources() == [2]


def test_state_is_not_loaded_unless_all_ranks_have_theirs(member):
    peer = member()
    back = member(peer)
    before = back.sync.digest()
    back.manager.on_all_ranks = lambda _: bool(peer.source.end_window())
    assert not peer.serve(back.rejoin.heal)
    assert (back.sync.digest(), back.trainer.step, back.sources()) == (before, 0, [])


@pytest.mark.parametrize("end", ["window", "run"])
def test_replica_stops_waiting_for_a_step_that_does_not_come(member, end):
    peer = member()
    healed = tasks.start(member(peer).rejoin.heal)
    peer.await_reservation()
    if end == "window":
        peer.source.end_window()
    else:
        peer.source.at_end = lambda: True
    assert not healed.result(SECONDS)


def test_peer_without_a_state_is_not_a_source(member):
    assert not member(member(member())).rejoin.heal()


def test_fixed_global_batch_is_not_exceeded_after_a_missed_quorum(member):
    peer = member()
    peer.source.update(members=[1])
    back = member(peer)
    back.trainer.config.monarch.global_batch = "fixed"
    assert not tasks.start(back.rejoin.heal).result(SECONDS)


def test_rank_refuses_a_past_step_and_a_second_snapshot(member):
    peer = member()
    step = peer.trainer.step
    assert peer.source.reserve(step) is None
    snapshot = peer.source.reserve(step + 1)
    assert snapshot is not None and peer.source.reserve(step + 1) is snapshot
    assert peer.source.reserve(step + 2) is None


def test_another_rank_on_a_reused_port_is_not_taken_for_the_peer(member):
    old, new = (member().manager.server.address.partition("/") for _ in range(2))
    with pytest.raises(ConnectionError):
        fetch_status(f"{new[0]}/{old[2]}")
