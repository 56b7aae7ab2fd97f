"""A healed replica is its peer, bit for bit."""

import copy
import io

import pytest
import torch

from monarch_titan.rank.tensors import digest
from monarch_titan.training.recovery import trainer_state
from tests.simulators.fake_trainer import FakeTrainer

KEYS = ["parameters", "frozen_parameters", "model_buffers", "transient_buffers", "optimizer", "lr_scheduler", "trainer"]


def over_the_wire(state):
    """As TorchFT's transport does it."""
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


def assert_same(one, other):
    """Everything that a trainer consists of is equal, to the last bit."""
    torch.testing.assert_close(one.save(), other.save(), rtol=0, atol=0)
    for mine, theirs in zip(one.model_parts, other.model_parts, strict=True):
        assert torch.equal(mine.seen, theirs.seen) and torch.equal(mine.mean, theirs.mean)
    for mine, theirs in zip(one.optimizers.optimizers, other.optimizers.optimizers, strict=True):
        for my_group, their_group in zip(mine.param_groups, theirs.param_groups, strict=True):
            assert my_group["lr"] == their_group["lr"]
            states = [
                [optimizer.state.get(parameter, {}) for parameter in group["params"]]
                for optimizer, group in ((mine, my_group), (theirs, their_group))
            ]
            torch.testing.assert_close(*states, rtol=0, atol=0)
    assert digest(trainer_state.optimizer_tensors(one.optimizers)) == digest(
        trainer_state.optimizer_tensors(other.optimizers)
    )
    assert (one.step, one.ntokens_seen) == (other.step, other.ntokens_seen)


@pytest.mark.parametrize("peer_steps", [0, 1, 4])
@pytest.mark.parametrize("own_steps", [0, 2])
def test_a_healed_trainer_equals_its_peer_and_trains_on_equally(peer_steps, own_steps):
    peer, healed = FakeTrainer(seed=0, steps=peer_steps), FakeTrainer(seed=7, steps=own_steps)
    healed.load(over_the_wire(peer.save()))
    assert_same(healed, peer)
    for _ in range(3):
        peer.train_step()
        healed.train_step()
        assert_same(healed, peer)


def test_step_count_of_adam_is_the_peers():
    peer, healed = FakeTrainer(steps=4), FakeTrainer(seed=7)
    healed.load(over_the_wire(peer.save()))
    for optimizer in healed.optimizers.optimizers:
        assert {int(entry["step"]) for entry in optimizer.state.values()} == {4}


def test_learning_rates_are_those_of_the_peers_step():
    peer, healed = FakeTrainer(steps=2), FakeTrainer(seed=7)
    healed.load(over_the_wire(peer.save()))
    lrs = [[group["lr"] for group in optimizer.param_groups] for optimizer in healed.optimizers.optimizers]
    assert lrs == [[group["lr"] for group in optimizer.param_groups] for optimizer in peer.optimizers.optimizers]
    assert healed.lr_schedulers.state_dict()["last_epoch"] == 2


@pytest.mark.parametrize(("peer_rare", "own_rare"), [(True, False), (False, True), (False, False)])
def test_parameters_that_some_replica_has_never_used(peer_rare, own_rare):
    peer, healed = FakeTrainer(), FakeTrainer(seed=7)
    peer.train_step(rare=peer_rare)
    healed.train_step(rare=own_rare)
    healed.load(over_the_wire(peer.save()))
    assert_same(healed, peer)


def test_a_replica_whose_first_step_did_not_commit_heals():
    # Its optimizers have no state, its parameters have gradients.
    peer, healed = FakeTrainer(steps=2), FakeTrainer(seed=7)
    for model in healed.model_parts:
        model(torch.ones(1, 4), True).sum().backward()
    healed.load(over_the_wire(peer.save()))
    assert_same(healed, peer)


def test_a_replica_that_gave_its_untrained_state_can_heal_later():
    first, second = FakeTrainer(), FakeTrainer(seed=7)
    second.load(over_the_wire(first.save()))
    second.train_step()
    first.load(over_the_wire(second.save()))
    assert_same(first, second)


def test_saving_changes_nothing():
    trainer = FakeTrainer()
    trainer.save()
    assert not any(optimizer.state for optimizer in trainer.optimizers.optimizers)
    trained = FakeTrainer(steps=2)
    before = copy.deepcopy(trained.save())
    torch.testing.assert_close(trained.save(), before, rtol=0, atol=0)


def test_buffers_load_without_the_parameters():
    peer, healed = FakeTrainer(steps=2), FakeTrainer(seed=7)
    weight = healed.model_parts[1].layer.weight.clone()
    healed.load(peer.save() | {"parameters": {}})
    assert torch.equal(healed.model_parts[1].mean, peer.model_parts[1].mean)
    assert torch.equal(healed.model_parts[1].layer.weight, weight)


def test_loaded_tensors_are_copies():
    peer, healed = FakeTrainer(steps=2), FakeTrainer(seed=7)
    state = peer.save()
    before = copy.deepcopy(state)
    healed.load(state)
    healed.train_step()
    torch.testing.assert_close(state, before, rtol=0, atol=0)


def test_gradients_stay_where_they_are():
    """A CUDA graph that was captured adds to them there."""
    healed = FakeTrainer(seed=7, steps=1)
    before = [tensor.grad for model in healed.model_parts for tensor in model.parameters()]
    healed.load(over_the_wire(FakeTrainer(steps=2).save()))
    after = [tensor.grad for model in healed.model_parts for tensor in model.parameters()]
    assert all(new is old for new, old in zip(after, before, strict=True))


def test_parameters_keep_their_identity():
    # FSDP and the optimizers hold on to them.
    peer, healed = FakeTrainer(steps=2), FakeTrainer(seed=7)
    before = [tensor.data_ptr() for model in healed.model_parts for tensor in model.parameters()]
    healed.load(over_the_wire(peer.save()))
    assert [tensor.data_ptr() for model in healed.model_parts for tensor in model.parameters()] == before
    assert [part.name for part in healed.parts()] == KEYS
