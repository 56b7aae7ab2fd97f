"""Gradients that are summed during the backward pass give the result of those that are summed after it."""

import pytest
import torch

from monarch_titan.control.contracts import RANKS_PER_GPU
from monarch_titan.control.events import OuterStep
from monarch_titan.quorum import memory_headroom
from monarch_titan.quorum.replica_sync import StepTokens
from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.synchronous import buckets
from monarch_titan.synchronous.gradients import GradientSync
from monarch_titan.synchronous.overlap import FIRST_PAUSE_STEPS
from monarch_titan.training.trainer import rank_of
from tests.support.float8_exchange import FLOAT8, Peers
from tests.support.numbers import shards
from tests.support.outer_steps import NO_CLOCK
from tests.support.threads.actions import kill_at_once, lose_sum, scale_gradients
from tests.support.threads.reference import Reference
from tests.support.threads.run import SYNCHRONOUS

LAYERS = 4
WIDTH = 32


@pytest.fixture(autouse=True)
def _bucket_for_each_layer(monkeypatch):
    monkeypatch.setattr(buckets, "MIN_NUMEL", 1)


def buckets_under_way(sync):
    return len(sync._overlap._sent)


class Replica:
    def __init__(self, manager, float8, dtype, has_user_code):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, dtype=dtype) for _ in range(LAYERS)))
        self.rank = manager.rank
        self.inputs = torch.randn(3, WIDTH, dtype=dtype) + self.rank
        consumed = CommittedBatches(2, self.rank)
        batches = shards(consumed, self.rank)
        self.sync = GradientSync(
            manager, NO_CLOCK, [self.model], batches, consumed, float8, has_user_code=has_user_code
        )

    def step(self, passes, change):
        """Return the number of buckets that were sent during the passes, and the replica's own gradients."""
        self.tokens = 2 + 4 * self.rank
        self.model.zero_grad()
        self.sync.join_quorum()
        self.sync.begin_passes(lambda: StepTokens(self.tokens, 8))
        for _ in range(passes):
            self.backward()
        if self.rank == 1:
            change(self)
        result = buckets_under_way(self.sync), self.gradients()
        assert list(self.sync.after_backward(StepTokens(self.tokens, 8), GlobalRequest)) == []
        return result

    def backward(self):
        self.model(self.inputs).square().sum().backward()

    def gradients(self):
        return torch.cat([each.grad.flatten().float() for each in self.model.parameters() if each.grad is not None])


class Pair:
    def __init__(self, float8=None, dtype=torch.float32, *, has_user_code=False):
        self.peers = Peers(2)
        self.replicas = [Replica(manager, float8, dtype, has_user_code) for manager in self.peers.managers]
        self.tolerance = 0.06 if float8 else 4 * torch.finfo(dtype).eps

    def step(self, passes=1, change=lambda replica: None):
        """Check that both get the weighted mean, and return the buckets that each has sent during its passes."""
        first, second = self.replicas
        steps = [lambda each=each: each.step(passes, change) for each in self.replicas]
        sent, own = zip(*self.peers.together(steps), strict=True)
        mean = (first.tokens * own[0] + second.tokens * own[1]) / (first.tokens + second.tokens)
        assert torch.equal(first.gradients(), second.gradients())
        assert (first.gradients() - mean).norm() <= self.tolerance * mean.norm()
        return sent


@pytest.mark.parametrize("passes", [1, 3])
@pytest.mark.parametrize(("float8", "dtype"), [(None, torch.float32), (None, torch.bfloat16), (FLOAT8, torch.float32)])
def test_all_layers_are_sent_in_the_last_pass_with_the_same_result(float8, dtype, passes):
    pair = Pair(float8, dtype)
    assert pair.step(passes) == (0, 0)
    after_the_passes = pair.replicas[0].gradients()
    assert [pair.step(passes) for _ in range(2)] == [(LAYERS, LAYERS)] * 2
    assert torch.equal(pair.replicas[0].gradients(), after_the_passes)


THROUGH_DATA = {
    "doubled": lambda replica: replica.model[-1].weight.grad.data.mul_(2),
    "negated": lambda replica: replica.model[-1].weight.grad.data.neg_(),
    "one value": lambda replica: replica.model[-1].weight.grad.data[3, 3].zero_(),
}
"""Changes that torch does not count, and only a user's code makes."""
CHANGES = {
    **THROUGH_DATA,
    "in place": lambda replica: replica.model[-1].weight.grad[3].neg_(),
    "replaced": lambda replica: setattr(replica.model[-1].bias, "grad", torch.ones(WIDTH)),
    "another pass": Replica.backward,
    "other tokens": lambda replica: setattr(replica, "tokens", 1),
}


@pytest.mark.parametrize("change", CHANGES)
def test_change_after_a_bucket_has_left_is_in_the_sum_and_pauses_the_overlap(change):
    pair = Pair(has_user_code=change in THROUGH_DATA)
    pair.step()
    assert pair.step(change=CHANGES[change]) == (LAYERS, LAYERS)
    assert [pair.step() for _ in range(FIRST_PAUSE_STEPS + 1)] == [(0, 0)] * FIRST_PAUSE_STEPS + [(LAYERS, LAYERS)]


def test_layer_without_a_gradient_in_one_replica_gets_the_mean():
    pair = Pair()
    pair.step()
    for replica in pair.replicas:
        replica.model.zero_grad()
    first, second = pair.replicas
    second.model[0].register_forward_hook(lambda *arguments: arguments[-1].detach())
    (_, own), _ = pair.peers.together([lambda each=each: each.step(1, lambda _: None) for each in pair.replicas])
    assert torch.equal(first.gradients(), second.gradients())
    share = first.tokens / (first.tokens + second.tokens)
    torch.testing.assert_close(second.model[0].weight.grad.flatten(), share * own[: WIDTH**2])


def test_neighbours_in_memory_are_one_tensor_and_all_others_keep_their_values():
    memory = torch.arange(20.0)
    gradients = [memory[:4].view(2, 2), memory[4:6], memory[7:9], None, memory[9:13].view(2, 2).T, memory[13:15]]
    parameters = [torch.nn.Parameter(torch.zeros(3) if each is None else torch.zeros_like(each)) for each in gradients]
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    bucket, flat = buckets.GradientBucket(parameters), torch.empty(17)
    assert [each.numel() for each in bucket.gradients()] == [6, 2, 4, 2]
    bucket.write(flat, torch.tensor(1.0))
    assert flat.tolist() == [0, 1, 2, 3, 4, 5, 7, 8, 0, 0, 0, 9, 11, 10, 12, 13, 14]
    bucket.read(flat, torch.tensor(-1.0))
    assert memory.tolist() == [value if value in (6, *range(15, 20)) else -value for value in range(20)]


def test_fewer_passes_than_before_are_sent_after_them():
    pair = Pair()
    assert [pair.step(passes)[0] for passes in (2, 1, 1)] == [0, 0, LAYERS]


def test_layer_may_be_frozen_and_trained_again():
    pair = Pair()
    sent = []
    for is_trained in (False, False, True, True):
        for replica in pair.replicas:
            replica.model[2].requires_grad_(is_trained)
        sent.append(pair.step()[0])
    assert sent == [0, LAYERS - 1, 0, LAYERS]


@pytest.mark.parametrize(("bucket_bytes", "has_room"), [(10, True), (11, False)])
def test_gpu_needs_room_for_the_buckets_beside_the_optimizer_and_the_passes(monkeypatch, bucket_bytes, has_room):
    allocated = iter([20, 40, 40])  # the first step has added the optimizer's state
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda: next(allocated))
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda: 60)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 70)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (60, 200))  # 70 are not this torch's
    monkeypatch.setenv(RANKS_PER_GPU, "2")
    monkeypatch.setattr(memory_headroom, "on_all_ranks", lambda holds, device: holds)
    room = memory_headroom.MemoryHeadroom(torch.device("cuda"))
    assert not room.allows_overlap(0)
    for _ in range(2):
        room.note_passes()
        assert room.allows_overlap(bucket_bytes) == has_room


def test_small_layers_share_a_bucket_and_the_last_layers_come_first(monkeypatch):
    monkeypatch.setattr(buckets, "MIN_NUMEL", 10)
    model = torch.nn.Sequential(*(torch.nn.Linear(size, 1, bias=False) for size in (1, 20, 4, 7)))
    divided = buckets.divide([model], list(model.parameters()))
    assert [[each.numel() for each in bucket.parameters] for bucket in divided] == [[4, 7], [20], [1]]


@pytest.fixture
def _bucket_for_each_matrix(monkeypatch):
    monkeypatch.setattr(buckets, "_layers", lambda _, parameters: [[index] for index in range(len(parameters))])


def in_the_middle(action):
    def act(replica):
        sync = rank_of(replica.trainer).loop.sync
        assert buckets_under_way(sync) == 2
        sync._overlap._buffer._bucket_sums[-1]()
        action(replica)

    return act


def die(replica):
    replica.cluster.watcher.keep_away(replica, 4)
    kill_at_once(replica)


@pytest.mark.usefixtures("_bucket_for_each_matrix")
class TestWholeTrainers:
    def test_survivor_keeps_the_step_in_which_its_peer_dies(self, run):
        run.after_backward(step=4, replica=1, do=in_the_middle(die))
        run.train(SYNCHRONOUS, "training.steps=5")
        run.assert_weights(Reference().synchronous_steps(3).synchronous_steps(shards=[0]).synchronous_steps())
        assert len(run.inputs) == 2 * 5, "no pass is repeated"

    def test_replica_that_loses_the_sum_gets_the_step_from_its_peer(self, run):
        run.after_backward(step=3, replica=1, do=in_the_middle(lose_sum))
        run.train(SYNCHRONOUS, "training.steps=5")
        run.assert_weights(Reference().synchronous_steps(5))

    def test_outlier_is_left_out_although_its_bucket_was_summed(self, run):
        run.after_backward(step=2, replica=1, do=in_the_middle(scale_gradients()))
        run.train(SYNCHRONOUS, "training.steps=4")
        run.assert_weights(Reference().synchronous_steps().synchronous_steps(shards=[0]).synchronous_steps(2))

    def test_wrong_bucket_is_summed_again(self, run):
        def damage_bucket(replica):
            rank_of(replica.trainer).loop.sync._overlap._buffer.buckets[0][0] += 1

        run.after_backward(step=3, replica=1, do=in_the_middle(damage_bucket))
        run.train(SYNCHRONOUS, "training.steps=4")
        run.assert_weights(Reference().synchronous_steps(4))
        assert run.events(OuterStep, "step", committed=False) == [3, 3]
