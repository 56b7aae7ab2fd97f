"""Each replica draws its own random numbers, and a recovered rank those that it would have drawn."""

import random

import numpy
import pytest
import torch

import monarch_titan as mt
from monarch_titan.rank.randomness import RandomState, random_state, set_random_state
from monarch_titan.rank.state_parts import StateScope, StateTable


@pytest.fixture(autouse=True)
def one_rank(monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    before = random_state()
    yield
    set_random_state(before)


def draw():
    return torch.rand(1).item(), random.random(), numpy.random.rand()


def started(replica, step=0, state=None, *, seed=0):
    for seeding in (torch.manual_seed, random.seed, numpy.random.seed):
        seeding(seed)
    table = StateTable((randomness := RandomState()).parts())
    table.load(StateScope.OWN_COPY, state or {})
    randomness.begin(replica, step)
    return table


def first_draw(*arguments, **keywords):
    started(*arguments, **keywords)
    return draw()


def test_replicas_and_returns_draw_different_numbers_from_each_generator():
    draws = [first_draw(replica, step, seed=seed) for replica in (0, 1) for step in (0, 20) for seed in (0, 1)]
    assert [len(set(each)) for each in zip(*draws, strict=True)] == [8] * 3
    assert first_draw(1, 20) == first_draw(1, 20), "ranks with one seed, as under tensor parallelism, stay equal"


def test_first_replica_keeps_torchtitans_numbers():
    for seeding in (torch.manual_seed, random.seed, numpy.random.seed):
        seeding(0)
    assert draw() == first_draw(0)


def test_loaded_state_is_not_reseeded():
    table = started(1)
    draw()
    state, expected = table.save(StateScope.OWN_COPY), draw()
    assert first_draw(1, 7, state) == expected


def test_checkpoint_from_before_the_first_step_leads_to_the_replicas_own_seed():
    state = StateTable(RandomState().parts()).save(StateScope.CHECKPOINT)
    assert first_draw(1, 20, state) == first_draw(1, 20)


def test_states_of_another_number_of_ranks_are_not_loaded():
    keys = ["random.rank_0", "random.rank_1"]
    assert [list(started(0).template(keys[:count], with_data_position=True)) for count in (1, 2)] == [["random"], []]


def test_first_iterator_after_a_resume_draws_no_number():
    state = started(0).save(StateScope.OWN_COPY)
    expected = draw()
    randomness = RandomState()
    StateTable(randomness.parts()).load(StateScope.OWN_COPY, state)
    randomness.begin(0, 5)
    randomness.iterator(torch.utils.data.DataLoader(range(3)).__iter__)
    assert draw() == expected


def test_replicas_share_numbers_within_a_block_and_then_go_on_with_their_own():
    shared = {3: set(), 4: set()}
    for replica in (0, 1):
        expected = first_draw(replica)
        started(replica)
        for seed, draws in shared.items():
            with mt.shared_seed(seed):
                draws.add(draw())
        assert draw() == expected
    (first,), (second,) = shared.values()
    assert set(first).isdisjoint(second)
