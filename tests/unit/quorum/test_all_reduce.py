"""Replicas that exchange FP8: equal to the bit, what is lost is made up for, and failure leaves nothing behind."""

from __future__ import annotations

import functools
import threading
import time
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import AllreduceOptions, ReduceOp

from monarch_titan.float8 import collectives
from monarch_titan.float8.regions import RegionTransport
from monarch_titan.options.sections import Float8Comm
from monarch_titan.quorum.all_reduce import QuorumAllReduce
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.replica_sync import StepTokens
from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.process_groups import AbortableGloo, QuorumPeers, member_name
from monarch_titan.synchronous.gradients import GradientSync
from tests.simulators.wires import together
from tests.support import outer_steps
from tests.support.float8_exchange import FLOAT8, SIZES, Peers, replicas, same
from tests.support.numbers import shards
from tests.support.outer_steps import NO_CLOCK, Replica, pseudo_gradient


def windows(replicas, seed, **options):
    """Each replica trains a window of its own, and all join; their outcomes."""
    for index, replica in enumerate(replicas):
        random = torch.Generator().manual_seed(100 * seed + index)
        for parameter in replica.model.parameters():
            parameter.detach().add_(torch.randn(parameter.shape, generator=random), alpha=0.1)
    return replicas[0].manager.peers.together([replica.join for replica in replicas])


def globals_of(replica):
    return torch.cat([tensor.flatten() for part in replica.sync.fragments for tensor in part.state.globals])


def residuals(replica):
    return [part.state.residual for part in replica.sync.fragments]


# The sum


@pytest.mark.parametrize("method", ["diloco", "local_sgd"])
@pytest.mark.parametrize("feedback", [True, False])
def test_replicas_end_with_the_same_bits_and_close_to_fp32(method, feedback):
    float8 = Float8Comm(between_replicas=True, min_numel=1, error_feedback=feedback)
    three, exact = replicas(3, float8, method=method), replicas(3, None, method=method)
    start = globals_of(exact[0])
    for seed in range(3):
        windows(three, seed)
        windows(exact, seed)
        same(three)
    moved, error = globals_of(exact[0]) - start, globals_of(three[0]) - globals_of(exact[0])
    assert 0 < error.norm() < 0.05 * moved.norm()
    assert (residuals(three[0])[0] is not None) == feedback


def test_counts_weights_and_buffers_travel_exactly():
    class Router(torch.nn.Module):
        def __init__(self, bias):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(256))
            self.register_buffer("bias", torch.tensor([bias, 1e-3 * bias]))

    biases = [0.1, 0.7, 1e4]
    three = [Replica(m, Router(b), float8=FLOAT8) for m, b in zip(Peers(3).managers, biases, strict=True)]
    for replica, drawn in zip(three, (4, 0, 3_000_001), strict=True):
        replica.batches.own.drawn = drawn
    windows(three, 0)
    mean = torch.stack([torch.tensor([b, 1e-3 * b]) for b in biases]).sum(0) / 3
    for replica in three:
        assert replica.seen.counts == [4, 0, 3_000_001]
        assert torch.equal(replica.model.bias, mean)


def test_what_is_lost_is_made_up_for_in_the_next_outer_step():
    """After many windows the global parameters are where fp32 would have brought them, but for what is carried."""
    pair, exact = (replicas(2, float8, method="local_sgd") for float8 in (FLOAT8, None))
    for seed in range(10):
        windows(pair, seed)
        windows(exact, seed)
    carried = sum(residuals(replica)[0] for replica in pair) / 2
    torch.testing.assert_close(globals_of(pair[0]) - carried, globals_of(exact[0]), rtol=0, atol=1e-5)
    assert carried.abs().max() > 1e-4


def test_small_fragments_travel_as_they_are():
    pair = replicas(
        2, Float8Comm(between_replicas=True, min_numel=200), num_fragments=2, sync_steps=2, sizes=(300, 150)
    )
    tail = 4 + outer_steps.TAIL
    large, small = windows(pair, 0)[0], windows(pair, 1)[0]
    assert [residual is None for residual in residuals(pair[0])] == [False, True]
    assert small.bytes == 4 * 150 + tail
    # Two segments of two blocks: one to the peer, and their sum.
    assert large.bytes == 2 * (2 * 132 + 8) + tail
    assert pair[0].manager.peers.exchanges == [1, 1]


def test_off_by_default():
    pair = replicas(2, Float8Comm())
    assert windows(pair, 0)[0].bytes == 4 * (sum(SIZES) + 1) + outer_steps.TAIL
    assert residuals(pair[0]) == [None]


def test_gradients_of_every_step():
    peers, gradients = Peers(2), []
    syncs = []
    for rank, manager in enumerate(peers.managers):
        layer = torch.nn.Linear(300, 1, bias=False)
        torch.nn.init.ones_(layer.weight)
        layer.weight.grad = torch.randn(1, 300, generator=torch.Generator().manual_seed(rank))
        gradients.append(layer.weight.grad.clone())
        outcomes = []
        seen = CommittedBatches(3, rank)
        sync = GradientSync(manager, NO_CLOCK, [layer], shards(seen, rank), seen, FLOAT8)
        syncs.append((layer, outcomes, sync))
        manager.refusals = 1
    attempts = [(outcomes, sync.after_backward(StepTokens(1, 1), GlobalRequest)) for _, outcomes, sync in syncs]
    peers.together([functools.partial(outcomes.extend, failed) for outcomes, failed in attempts])
    mean = sum(gradients) / 2
    own_rows = 4 * 2 * 3  # both copies of one flag for a gradient, the contributors and "outdated"
    for layer, outcomes, sync in syncs:
        outcomes.extend(sync.outer_steps(GlobalRequest))
        assert torch.equal(layer.weight.grad, syncs[0][0].weight.grad)
        assert 0 < (layer.weight.grad - mean).norm() < 0.042 * mean.norm()
        assert [outcome.committed for outcome in outcomes] == [False, True]
        assert outcomes[1].bytes == 2 * (2 * 132 + 8) + outer_steps.TAIL - outer_steps.DESCRIPTION + own_rows


# The residual


def test_attempts_that_do_not_commit_roll_it_back():
    pair, undisturbed = replicas(2), replicas(2)
    for seed in range(3):
        windows(undisturbed, seed)
        for replica in pair:
            replica.manager.refusals = 2
        windows(pair, seed)
    for replica, other in zip(pair, undisturbed, strict=True):
        assert [outcome.committed for outcome in replica.outcomes] == [False, False, True] * 3
        assert torch.equal(residuals(replica)[0], residuals(other)[0])
        assert residuals(replica)[0].any()
        assert replica.sync.digest() == other.sync.digest()


def test_healing_leaves_none_and_a_healed_replica_gives_nothing():
    three, healthy = replicas(3), replicas(3)
    for group in (three, healthy):
        windows(group, 0)
    assert residuals(three[2])[0].any()
    before = [part.clone() for part in residuals(three[0])]
    part = three[2].sync.fragments[0]
    part.load_state_dict(three[0].sync.fragments[0].state_dict())
    assert not part.state.residual.any()
    assert all(map(torch.equal, before, residuals(three[0]))), "the peer keeps its own"
    gives = pseudo_gradient(part)
    assert not gives.any()
    # As if it were the same in the other group, of which the last also has nothing to give.
    for each in (part, healthy[2].sync.fragments[0]):
        each.steps = each.skipped = 1
    healthy[2].sync.fragments[0].state.residual.zero_()
    outcomes = windows(three, 1)
    windows(healthy, 1)
    assert [outcome.contributed for outcome in outcomes] == [True, True, False]
    same([*three, *healthy])


def test_checkpoint_brings_each_replica_its_own_back(tmp_path):
    pair, resumed = replicas(2), replicas(2)
    windows(pair, 0)
    for rank, (replica, fresh) in enumerate(zip(pair, resumed, strict=True)):
        dcp.save({"sync": replica.sync.stored.state_dict()}, checkpoint_id=tmp_path / str(rank), no_dist=True)
        outer_steps.load(fresh, tmp_path / str(rank))
        for parameter, saved in zip(fresh.model.parameters(), replica.model.parameters(), strict=True):
            parameter.detach().copy_(saved)
        fresh.manager.step = 1
        assert torch.equal(residuals(fresh)[0], residuals(replica)[0])
    assert not torch.equal(residuals(resumed[0])[0], residuals(resumed[1])[0])
    windows(pair, 1)
    windows(resumed, 1)
    same([*pair, *resumed])
    assert torch.equal(residuals(resumed[1])[0], residuals(pair[1])[0])


def test_checkpoint_of_a_run_without_it_can_be_gone_on_from(tmp_path):
    exact, quantized = replicas(2, None), replicas(2)
    windows(exact, 0)
    dcp.save({"sync": exact[0].sync.stored.state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    outer_steps.load(quantized[0], tmp_path)
    assert quantized[0].sync.digest() == exact[0].sync.digest()
    assert not residuals(quantized[0])[0].any()
    assert any("residual" in name for name in quantized[0].sync.stored.state_dict()), "the next checkpoint has it"


# A peer that is lost


class Rank:
    """What ReplicaManager does for an exchange, over gloo between two ranks of this process."""

    exchange = ReplicaManager.exchange

    def __init__(self, store, rank):
        self.store, self.rank, self.size, self.quorum = store, rank, 2, 0
        self.members = QuorumPeers()
        self._group = AbortableGloo(timedelta(seconds=30), self.members)
        self.error, self.step, self.healed = None, 0, False

    def serve(self, parts):
        pass

    state_dict = load_state_dict = None
    waiting, failure_reason = outer_steps.Manager.waiting, outer_steps.Manager.failure_reason
    announce_position = outer_steps.Manager.announce_position

    def start_quorum(self, stand_ins=dict):
        self.quorum += 1
        self.error = None
        self.members.enter([member_name(rank, 0) for rank in range(self.size)])
        address = f"127.0.0.1:{self.store.port}/{self.quorum}"
        self._group.configure(address, "us", self.rank, self.size, self.quorum)

    def wait_quorum(self):
        pass

    def errored(self):
        return self.error

    def report_error(self, error):
        self.error = error

    def allreduce(self, tensor, reduce_op):
        options = AllreduceOptions()
        options.reduceOp = ReduceOp.SUM
        work = self._group.allreduce([tensor], options)

        def wait():
            try:
                work.wait()
            except RuntimeError as error:
                self.report_error(error)

        return SimpleNamespace(wait=wait)

    attempt = 0

    _is_sum_wrong = False
    confirm = ReplicaManager.confirm

    def exchanged(self):
        return self.error is None

    def should_commit(self):
        self.step += self.error is None
        return self.error is None

    def current_step(self):
        return self.step

    def num_participants(self):
        return self.size


def test_replicas_of_several_regions_sum_by_region():
    """What each has lost is made up for, and nothing is exchanged between all."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    ranks, wires = [Rank(store, rank) for rank in range(3)], []
    values = [torch.randn(5000, generator=torch.Generator().manual_seed(rank)) for rank in range(3)]

    def one(rank):
        rank.size, rank._group._replicas_per_region = 3, 2
        rank.start_quorum()
        rank.exchange(wires.append)
        buffer, residual = torch.cat([values[rank.rank], torch.ones(1)]), torch.zeros(5000)
        QuorumAllReduce(rank, FLOAT8).sum(buffer, 5000, residual).commit()
        assert rank.errored() is None
        return buffer, residual

    buffers, residuals = zip(*together([lambda rank=rank: one(rank) for rank in ranks]), strict=True)
    assert {(type(wire), wire.regions, wire.segments) for wire in wires} == {(RegionTransport, 2, 1)}
    assert all(torch.equal(buffer, buffers[0]) and buffer[-1] == 3 for buffer in buffers)
    assert sum(residual.norm() for residual in residuals) > 0
    torch.testing.assert_close(buffers[0][:-1] + sum(residuals), sum(values))


def test_whatever_goes_wrong_inside_is_reported_and_not_raised():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    rank, calls = Rank(store, 0), []
    rank.size = 1
    rank.start_quorum()
    rank.exchange(lambda wire: 1 // 0)
    assert isinstance(rank.errored(), ZeroDivisionError)
    rank.exchange(calls.append)
    assert calls == [], "there is nothing more to do in this attempt"
    rank.start_quorum()
    rank.exchange(calls.append)
    assert [wire.size for wire in calls] == [1]


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("dies", [False, True], ids=["frozen", "dead"])
def test_peer_that_is_lost_in_the_middle_costs_the_attempt_and_nothing_else(monkeypatch, dies):
    monkeypatch.setattr(collectives, "CHUNK", 256)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    ours, peer = (Rank(store, rank) for rank in range(2))
    replica, alone = (Replica(m, outer_steps.model((5000,)), float8=FLOAT8) for m in (ours, Peers(1).managers[0]))
    random = torch.randn(1, 5000, generator=torch.Generator().manual_seed(0))
    for each in (replica, alone):
        each.model[0].weight.detach().copy_(random)
    reached = threading.Event()

    def half_way():
        """The peer sends what belongs to it until some chunks are summed, then nothing more."""
        peer.start_quorum()
        peer.allreduce(torch.zeros(1 + (outer_steps.TAIL + outer_steps.DESCRIPTION) // 4), ReduceOp.SUM).wait()

        def run(wire):
            gather, calls = wire.all_gather, []

            def all_gather(rows):
                calls.append(rows)
                if len(calls) == 5:
                    reached.set()
                    raise RuntimeError("the peer is gone")
                return gather(rows)

            wire.all_gather = all_gather
            collectives.all_reduce(torch.ones(5000), wire, QuorumAllReduce(peer, FLOAT8).format)

        peer.exchange(run)
        if dies:
            for group in peer._group._groups:
                group.shutdown()

    def notice():
        assert reached.wait(20)
        ours.size = 1
        ours.members.gone(member_name(1, 0))

    threads = [threading.Thread(target=call) for call in (half_way, notice)]
    for thread in threads:
        thread.start()
    begin = time.monotonic()
    assert replica.join().committed
    assert time.monotonic() - begin < 20
    for thread in threads:
        thread.join(20)
    alone.join()
    assert [outcome.committed for outcome in replica.outcomes] == [False, True]
    assert str(peer.error) == "the peer is gone"
    assert replica.sync.digest() == alone.sync.digest(), "the window is not lost, and counts once"
    assert torch.equal(residuals(replica)[0], residuals(alone)[0])
