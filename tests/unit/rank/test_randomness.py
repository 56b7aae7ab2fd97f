"""Each replica draws its own random numbers, and a recovered rank those that it would have drawn."""

import random

import numpy
import pytest
import torch

from monarch_titan.rank.randomness import RandomState, random_state, set_random_state
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.training.user_loop.shared_draws import SharedDraws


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


def test_replicas_share_numbers_for_a_while_and_then_go_on_with_their_own():
    shared = set()
    for replica in (0, 1):
        expected = first_draw(replica)
        started(replica)
        table = StateTable((randomness := RandomState()).parts())
        randomness.begin(0, 0)
        randomness.share("seed")
        shared.add(draw())
        saved = table.save(StateScope.OWN_COPY)
        randomness.unshare()
        assert draw() == expected == first_draw(replica, 20, saved)
    assert len(shared) == 1


@pytest.mark.parametrize("chosen", range(3), ids=["torch", "Python", "NumPy"])
def test_seed_that_a_user_chooses_while_numbers_are_shared_stays_in_its_generator(chosen):
    expected = list(first_draw(1))
    expected[chosen] = first_draw(0, seed=5)[chosen]
    started(1)
    (randomness := RandomState()).share("seed")
    (torch.manual_seed, random.seed, numpy.random.seed)[chosen](5)
    randomness.unshare()
    assert list(draw()) == expected


GENERATORS = {"torch": lambda: torch.rand(1).item(), "Python": random.random, "NumPy": numpy.random.random}


def steps_of(replica, program, *, has_batches, steps=range(1, 7), randomness=None):
    """Return (step, place) -> the numbers of the generators that a program names for that step and place."""
    started(replica)
    draws = SharedDraws(randomness or RandomState(), 7)
    drawn = {}

    def run(step, place):
        drawn[step, place] = [GENERATORS[name]() for name in program(step, place)]

    for step in steps:
        draws.note_step_begin(step)
        run(step, "begin")
        if has_batches:
            draws.note_batch_begin()
            run(step, "dataloader")
            draws.note_batch_end(step)
            run(step, "batch")
        draws.note_forward_pass()
        run(step, "dropout")
        draws.note_update(step)
        run(step, "update")
        draws.note_step_end(step)
    return drawn


def shared(program, **options):
    first, second = (steps_of(replica, program, **options) for replica in (1, 2))
    return {key: [own == other for own, other in zip(first[key], second[key], strict=True)] for key in first}


@pytest.mark.parametrize("name", GENERATORS)
@pytest.mark.parametrize("has_batches", [True, False])
def test_trainer_shares_the_numbers_for_its_weights_and_not_those_for_its_data(has_batches, name):
    found = shared(lambda *_: [name], has_batches=has_batches)
    places = {place for (step, place), (is_shared,) in found.items() if is_shared and step > 1 + has_batches}
    assert places == ({"begin", "update"} if has_batches else {"update"})


@pytest.mark.parametrize(("place", "has_batches"), [("begin", False), ("batch", True)])
def test_resets_before_the_forward_pass_are_shared_beside_random_data(place, has_batches):
    def program(step, where):
        return ["NumPy", *["torch"] * (step in (4, 6))] if where == place else []

    found = shared(program, has_batches=has_batches)
    assert found[4, place] == found[6, place] == [False, True]


def test_data_that_is_drawn_for_many_steps_at_once_is_not_shared_again():
    found = shared(lambda step, place: ["torch"] * (place == "begin" and step % 3 == 1), has_batches=False)
    assert found[4, "begin"] == [False]


def test_resumed_trainer_knows_which_numbers_are_for_its_data(monkeypatch):
    def program(step, place):
        return ["torch"] * (place == "batch")

    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    (before := RandomState()).begin(0, 0)
    steps_of(1, program, has_batches=True, randomness=before)
    (resumed := RandomState())._load(before._save())
    resumed.begin(1, 6)
    first_step = steps_of(1, program, has_batches=True, steps=[7], randomness=resumed)
    assert first_step[7, "batch"] == [first_draw(1)[0]]
