"""Synchronous replicas take each input of their update from the sum, whatever each has seen in its own passes."""

import pytest
import torch

from monarch_titan.quorum.replica_sync import NO_TOKENS, StepTokens
from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.synchronous.gradients import GradientSync
from monarch_titan.synchronous.shared_update import LARGEST_BUFFER
from tests.support.float8_exchange import Peers
from tests.support.numbers import shards
from tests.support.outer_steps import NO_CLOCK
from tests.support.threads.run import SYNCHRONOUS

FULL = StepTokens(1, 1)


class Model(torch.nn.Linear):
    """Has the names of TorchTitan's layers. Replica r notes r + 1 in each of its figures."""

    def __init__(self):
        super().__init__(1, 1, bias=False)
        torch.nn.init.ones_(self.weight)
        self.register_buffer("expert_bias_E", torch.zeros(2))
        self.router = torch.nn.Module()
        self.router.register_buffer("tokens_per_expert_E", torch.zeros(2), persistent=False)
        self.router.register_buffer("required_bias_histogram_EB", torch.zeros(2, 1).int(), persistent=False)
        self.register_buffer("running_mean", torch.zeros(1, dtype=torch.bfloat16))
        self.register_buffer("queue", torch.zeros(LARGEST_BUFFER + 1))
        self.register_buffer("memory", torch.zeros(1), persistent=False)
        self.max_attention_logits_H = []

    def forward(self, value):
        for name, buffer in self.named_buffers():
            buffer.add_(value * (name != "expert_bias_E"))
        self.max_attention_logits_H += [torch.tensor([value, 10.0 / value]), torch.ones(2)]
        return self.weight.sum()


class Trio:
    def __init__(self):
        self.peers = Peers(3)
        self.models = [Model() for _ in range(3)]
        self.syncs = []
        for manager, model in zip(self.peers.managers, self.models, strict=True):
            consumed = CommittedBatches(3, manager.rank)
            self.syncs.append(GradientSync(manager, NO_CLOCK, [model], shards(consumed, manager.rank), consumed))

    def until_update(self, tokens=(FULL, FULL, FULL)):
        def step(rank):
            sync = self.syncs[rank]
            sync.join_quorum()
            sync.begin_passes(lambda: tokens[rank])
            self.models[rank](rank + 1).backward()
            list(sync.after_backward(tokens[rank], GlobalRequest))

        self.peers.together([lambda rank=rank: step(rank) for rank in range(3)])

    def values(self, name):
        return [int(model.get_buffer(name).flatten()[0]) for model in self.models]


@pytest.mark.parametrize("refusals", [0, 1])
def test_counts_are_summed_logits_maximal_and_small_buffers_the_first_members(refusals):
    trio = Trio()
    for manager in trio.peers.managers:
        manager.refusals = refusals
    trio.until_update()
    assert trio.values("router.tokens_per_expert_E") == trio.values("router.required_bias_histogram_EB") == [6] * 3
    assert [torch.stack(model.max_attention_logits_H).amax(0).tolist() for model in trio.models] == [[3, 10]] * 3
    assert trio.values("running_mean") == [1] * 3
    assert trio.values("queue") == trio.values("memory") == [1, 2, 3]


def test_buffer_that_is_expanded_or_grows_in_one_replica_stays_as_it_is(monkeypatch):
    build = Model.__init__

    def with_table(model):
        build(model)
        model.register_buffer("table", torch.arange(2.0).expand(2, 2))

    monkeypatch.setattr(Model, "__init__", with_table)
    monkeypatch.setattr(Model, "forward", lambda model, _: model.weight.sum())
    trio = Trio()
    trio.models[1].running_mean = torch.ones(5)
    trio.until_update()
    assert trio.models[1].running_mean.tolist() == [1] * 5 and trio.models[2].table.tolist() == [[0, 1]] * 2


def test_member_without_data_adds_no_figures():
    trio = Trio()
    trio.until_update((FULL, FULL, NO_TOKENS))
    assert trio.values("router.tokens_per_expert_E") == [3] * 3
    assert trio.models[2].max_attention_logits_H[0].tolist() == [2, 10]


def test_counts_that_no_hook_has_used_are_not_summed_again():
    trio = Trio()
    for _ in range(2):
        trio.until_update()
        assert trio.values("router.tokens_per_expert_E") == [6] * 3
        for sync in trio.syncs:
            sync.end_step()


def test_counts_that_came_with_a_peers_state_are_dropped():
    trio = Trio()
    trio.models[1].router.tokens_per_expert_E += 100
    trio.peers.managers[1].heal_from = trio.peers.managers[0]
    trio.until_update()
    assert trio.values("router.tokens_per_expert_E") == [6] * 3


def test_digest_tells_a_bias_from_another_buffer_and_is_empty_before_an_update():
    trio = Trio()
    assert trio.syncs[0].bias_digest() == ""
    trio.until_update()
    trio.models[1].running_mean += 1
    trio.models[2].expert_bias_E += 1
    first, second, third = (sync.bias_digest() for sync in trio.syncs)
    assert first == second != third


def test_users_optimizer_draws_the_same_numbers_in_each_replica_and_other_ones_in_each_step():
    def draws(own_seed):
        torch.manual_seed(own_seed)
        model, consumed = Model(), CommittedBatches(2, 0)
        sync = GradientSync(Peers(1).managers[0], NO_CLOCK, [model], shards(consumed), consumed)
        in_updates = []
        for _ in range(2):
            model(1).backward()
            list(sync.after_backward(FULL, GlobalRequest))
            in_updates.append(float(torch.rand(())))
            sync.end_step()
        return in_updates, torch.rand(())

    (first, after_first), (second, after_second) = draws(1), draws(2)
    assert first == second and first[0] != first[1] and after_first != after_second
    torch.manual_seed(1)
    Model()
    assert after_first == torch.rand(())


def test_buffer_that_follows_the_data_ends_equal_in_whole_trainers(run):
    usages = []
    for replica in (0, 1):
        run.after(step=4, replica=replica, do=lambda each: usages.append(float(each.model.usage)))
    run.train(SYNCHRONOUS, "training.steps=4")
    assert len(usages) == 2 and usages[0] == usages[1]
