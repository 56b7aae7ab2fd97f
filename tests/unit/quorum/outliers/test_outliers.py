"""The rule for outliers, the figures that it gets, and the swap of a suspect shard."""

import math
import random

import pytest
import torch

from monarch_titan.quorum.outliers.meter import HUGE, StepLoss, WeightDrift, WindowMeter
from monarch_titan.quorum.outliers.rows import MemberRole, MemberRow
from monarch_titan.quorum.outliers.rule import (
    LIMITS,
    WEIGHT_STATS,
    HealthyBaseline,
    WindowStatistics,
    WindowStats,
    damage,
    excess,
    judge,
)
from monarch_titan.quorum.outliers.suspects import SuspectShards, SuspectWindow
from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.rank.tensors import largest_distance

USUAL = WindowStats(
    loss=2.0,
    gradient_norm=0.5,
    optimizer_norm=0.5,
    largest_update=0.01,
    largest_weight=2.0,
    tokens=1e6,
    whole_steps=20,
    update_bound=0.012,
)


def drift(pairs, steps, **more):
    return WeightDrift(lambda: largest_distance(pairs), steps, **more)


def windows(*changes):
    return {number: WindowStatistics(number, USUAL._replace(**change)) for number, change in enumerate(changes)}


def verdict(*changes, baseline=({},) * 4, has_user_code=False):
    history = HealthyBaseline()
    history.add(windows(*baseline).values(), 20, 20)
    history.note_losses(windows(*baseline).values())
    found = judge(windows(*changes), {}, history, has_user_code=has_user_code)
    return "spike" if found.is_spike else {replica: list(each) for replica, each in found.outliers.items()}


@pytest.mark.parametrize(
    ("name", "limit"),
    [
        ("loss", 4.016),
        ("gradient_norm", 105),
        ("optimizer_norm", 3.5),
        ("largest_update", 0.027),
        ("largest_weight", 3.5),
    ],
)
def test_limits_are_those_of_the_manual(name, limit):
    assert verdict({}, {name: 0.999 * limit}) == {}
    assert verdict({}, {name: 1.001 * limit}) == {1: [name]}
    assert verdict({name: 1.001 * limit}) == "spike"


def test_high_loss_has_half_of_itself_as_its_margin():
    assert verdict({"loss": 15.01}, baseline=[{"loss": 10}]) == {}
    assert verdict({"loss": 15.02}, baseline=[{"loss": 10}]) == "spike"


def test_users_code_may_change_a_weight_by_10():
    assert verdict({"largest_weight": 13.4}, has_user_code=True) == {}
    assert verdict({"largest_weight": 13.6}, has_user_code=True) == "spike"


@pytest.mark.parametrize(("age", "period"), [(0, 20), (400, 100), (40_000, 1000)])
def test_figure_stays_in_the_past_for_its_period_and_the_next(age, period):
    baseline = HealthyBaseline(steps=age)
    baseline.add(windows({"loss": 9}).values(), 20, 20)
    assert baseline.period_ends == age + period
    while baseline.steps <= age + period:
        baseline.add(windows({}).values(), 20, 20)
    assert [each.loss for each in baseline.periods] == [9, 2]


def test_replica_that_has_not_trained_is_judged_but_is_no_evidence():
    usual, wrong = windows({}, {"optimizer_norm": 9}).values()
    baseline = HealthyBaseline(periods=[USUAL])
    assert list(judge({0: usual}, {1: wrong}, baseline, has_user_code=False).outliers) == [1]
    assert judge({1: wrong}, {0: usual}, baseline, has_user_code=False).is_spike
    assert not judge({}, {0: usual}, baseline, has_user_code=False).is_spike


def test_one_sound_replica_outweighs_a_wrong_majority():
    assert list(verdict({"loss": 9}, {"loss": 9}, {}, {"loss": 9})) == [0, 1, 3]


def test_peer_that_has_risen_too_raises_the_limit():
    assert verdict({"loss": 3.9}, {"loss": 4.7}) == {}


def test_replicas_that_are_wrong_in_different_ways_cannot_heal_each_other():
    assert verdict({"gradient_norm": 1e3}, {"largest_update": 1}, baseline=()) == "spike"


def test_first_window_is_judged_by_peers_but_not_by_its_loss():
    assert verdict({}, {"loss": 9, "largest_update": 1}, baseline=()) == {1: ["largest_update"]}
    assert verdict({"largest_update": 1}, baseline=()) == {}


def test_short_window_of_a_peer_and_a_higher_rate_are_no_evidence():
    assert verdict({"largest_update": 0.003, "update_bound": 0.0006}, {"largest_update": 0.06}, baseline=()) == {}
    assert verdict({"largest_update": 0.2, "update_bound": 0.12}) == {}


def test_users_code_may_prune_all_replicas_but_not_one():
    pruned = {"largest_update": 0.5}
    assert verdict(pruned, pruned, has_user_code=True) == {} and verdict(pruned, pruned) == "spike"
    assert verdict({}, pruned, has_user_code=True) == {1: ["largest_update"]}


@pytest.mark.parametrize("steps", [0, 12])
def test_peer_that_has_missed_the_step_of_a_callback_is_no_evidence(steps):
    pruned, missed = {"largest_update": 0.5}, {"whole_steps": steps}
    assert verdict(pruned, missed, pruned, has_user_code=True) == verdict(pruned, missed, has_user_code=True) == {}


@pytest.mark.parametrize("name", ["largest_update", "largest_weight"])
def test_two_replicas_with_the_same_damage_do_not_excuse_each_other(name):
    """One of them has healed from the other, and the only healthy replica has rejoined within the window."""
    rejoined = {"whole_steps": 0}
    assert verdict({name: 14}, rejoined, {name: 14, "loss": 1.9}, has_user_code=True) == {0: [name], 2: [name]}
    assert verdict({name: 10}, rejoined, {name: 10, "loss": 1.9}, has_user_code=True) == {}


@pytest.mark.parametrize("name", ["largest_update", "largest_weight"])
@pytest.mark.parametrize("steps", [0, 19], ids=["rejoined", "slow"])
def test_peers_with_fewer_steps_and_the_lowest_statistics_hide_no_witness(name, steps):
    missed = {each: 0.9 * getattr(USUAL, each) for each in LIMITS} | {"whole_steps": steps}
    changed = {name: 5}
    assert verdict(changed, {}, missed, missed, has_user_code=True) == {0: [name]}
    assert verdict(changed, changed | {"loss": 1}, {}, missed, missed, has_user_code=True) == {0: [name], 1: [name]}
    assert verdict(changed, changed, missed, missed, has_user_code=True) == {}


@pytest.mark.parametrize("has_user_code", [False, True])
def test_verdict_is_that_of_a_comparison_with_every_peer(has_user_code):
    generator = random.Random(0)
    baseline = HealthyBaseline()
    baseline.add(windows({}).values(), 20, 20)

    def member():
        stats = {name: generator.uniform(0.9, 1.1) * getattr(USUAL, name) for name in LIMITS}
        stats["whole_steps"] = generator.choice([0, 10, 19, 20])
        stats[generator.choice(WEIGHT_STATS)] += generator.choice([0, 0, 5, 14])
        return stats

    for _ in range(200):
        trained = windows({"whole_steps": 0}, *(member() for _ in range(generator.randint(1, 12))))
        found = judge(trained, {}, baseline, has_user_code=has_user_code)
        for replica, window in trained.items():
            peers = [each.stats for peer, each in trained.items() if peer != replica]
            assert found.outliers.get(replica, {}) == excess(window, baseline, peers, has_user_code=has_user_code)


def test_past_forgets_early_figures_but_not_a_hard_shard():
    baseline = HealthyBaseline()
    baseline.add(windows({"loss": 9}, {"loss": 9}).values(), 20, 20)
    baseline.note_losses(windows({}, {"loss": 9}).values())
    for _ in range(10_000):
        baseline.add(windows({}).values(), 20, 20)
    assert baseline.periods == [USUAL, USUAL]
    assert [
        judge({0: each}, {}, baseline, has_user_code=False).is_spike for each in windows(*[{"loss": 9}] * 2).values()
    ] == [
        True,
        False,
    ]


def test_past_keeps_the_reach_that_belongs_to_its_largest_update():
    baseline = HealthyBaseline()
    baseline.add(windows({"largest_update": 0.5}, {"update_bound": 9}).values(), 20, 20)
    assert baseline.periods == [USUAL._replace(largest_update=0.5)]


def test_shard_keeps_its_difficulty_while_it_is_not_read_or_its_loss_is_unknown():
    baseline = HealthyBaseline(losses={0: 7, 1: 8, 2: 9})
    baseline.note_losses(windows({"loss": 3}, {"loss": 0}).values())
    assert baseline.losses == {0: 3, 1: 8, 2: 9}


def adam(**options):
    weight = torch.nn.Parameter(torch.zeros(4))
    optimizer = torch.optim.Adam([weight], lr=0.1, **options)
    return weight, optimizer, WindowMeter([optimizer], weight.device, 20)


@pytest.mark.parametrize("betas", [(0.9, 0.95), (0.9, 0.999)])
def test_reach_is_the_furthest_that_adam_moves_a_weight(betas):
    weight, optimizer, meter = adam(betas=betas, eps=1e-30)
    for step in range(-5000, 1):  # the worst case: gradients that grow by the ratio of the betas
        before, weight.grad = weight.detach().clone(), torch.full((4,), (betas[1] / betas[0]) ** max(step, -300))
        optimizer.step()
    stats = meter.stats(drift([(weight.detach(), before)], 1))
    assert stats.largest_update == pytest.approx(stats.update_bound, rel=0.01)


@pytest.mark.parametrize(("later_steps", "rate"), [(19, 0.1), (20, 0.001)])
def test_reach_has_the_highest_rate_of_the_last_sync_steps(later_steps, rate):
    _, optimizer, meter = adam(betas=(0.0, 0.0))
    meter.note_step(StepLoss())
    meter.forget()  # as at the outer step of another fragment
    optimizer.param_groups[0]["lr"] = 0.001
    for _ in range(later_steps):
        meter.note_step(StepLoss())
    assert meter.stats(drift([], 20)).update_bound == pytest.approx(20 * rate)


def test_update_counts_in_either_direction_and_a_window_with_gaps_is_not_whole():
    _, _, meter = adam()
    pairs = [(torch.tensor([-3.0, 1.0]), torch.zeros(2))]
    assert meter.stats(drift(pairs, 5)).largest_update == 3
    assert meter.stats(drift(pairs, 5)).whole_steps == 5
    assert meter.stats(drift(pairs, 5, has_gaps=True)).whole_steps == 0


def test_figures_of_a_window():
    weight, optimizer, meter = adam(betas=(0.5, 0.75))
    for loss, tokens in ((1, 9), (8, 10), (2, 9), (4, 30), (3, 9)):
        weight.grad = torch.full((4,), float(loss))
        meter.note_step(StepLoss(torch.tensor(float(loss)), torch.tensor(tokens)))
    optimizer.step()
    assert meter.stats(None) == pytest.approx(
        WindowStats(5.0, 16.0, math.sqrt(18), 0.0, 0.1, 40.0, 1, 0.1 * math.sqrt(1.5), 1.0, 6.0)
    )
    meter.forget(4)
    meter.reset_optimizers(wholly=False)
    assert meter.stats(None)[:3] == pytest.approx((3.0, 6.0, 3.0))
    optimizer.state[weight]["exp_avg"][0] = 1e30
    assert meter.stats(None).optimizer_norm == HUGE
    meter.reset_optimizers(wholly=True)
    assert not any(each.any() for each in optimizer.state[weight].values())


def test_unusual_optimizer_and_a_plain_count_of_tokens_are_measured():
    weight, optimizer, meter = adam()
    optimizer.param_groups[0]["betas"], optimizer.state[weight]["exp_avg"] = (None, 0.99), torch.ones(4).char()
    meter.note_step(StepLoss(torch.tensor(2.0), 7))
    assert meter.stats(None) == WindowStats(loss=2.0, tokens=7, whole_steps=1, update_bound=1.0, first_loss=2.0)


def test_suspect_shard_goes_to_a_peer_with_data_until_all_its_batches_are_trained():
    consumed, suspects = CommittedBatches(3, 0, finite=True), SuspectShards()
    consumed.ended[0] = True
    suspects.note_left_out(1, SuspectWindow(1, 40))
    suspects.swap_shards(consumed, [0, 2])
    assert consumed.owners.by_shard == [0, 2, 1]
    assert [suspects.note_trained(WindowStatistics(1, USUAL), end) for end in (30, 40, 60)] == [
        None,
        SuspectWindow(1, 40),
        None,
    ]


def test_end_of_bad_data_blames_no_host():
    suspects = SuspectShards()
    suspects.note_left_out(1, SuspectWindow(0, 40))
    suspects.note_skipped(1)
    assert not suspects.note_trained(WindowStatistics(1, USUAL), 60) and suspects == SuspectShards()


def test_two_suspect_shards_go_to_two_peers_that_are_not_suspect():
    consumed = CommittedBatches(4, 0)
    SuspectShards(readers={0: SuspectWindow(0, 40), 1: SuspectWindow(1, 40)}).swap_shards(consumed, [1, 2, 3])
    assert consumed.owners.by_shard == [2, 3, 0, 1]


@pytest.mark.parametrize(
    ("readers", "ended"),
    [([0, 1, 2], True), ([2, 1, 2], False), ([0, 2, 2], False)],
    ids=["it has ended", "it has another reader", "the peer has no shard"],
)
def test_suspect_shard_is_not_swapped(readers, ended):
    consumed = CommittedBatches(3, 0, finite=True)
    consumed.owners.by_shard = list(readers)
    consumed.ended[0] = ended
    SuspectShards(readers={0: SuspectWindow(0, 40)}).swap_shards(consumed, [1])
    assert consumed.owners.by_shard == readers


@pytest.mark.parametrize(("peers_loss", "cause"), [(4.13, "data"), (2.2, "data"), (2.0, "hosts")])
def test_strike_needs_a_peer_far_below_the_outlier_on_the_same_batches(peers_loss, cause):
    suspects = SuspectShards()
    suspects.note_left_out(1, SuspectWindow(1, 40, (("loss", 4.14),)))
    suspect = suspects.note_trained(WindowStatistics(1, USUAL._replace(loss=peers_loss)), 40)
    assert suspect.cause({1: MemberRow(MemberRole.LEFT_OUT, 20, WindowStatistics(0, USUAL))}) == cause


def test_weights_that_a_long_step_has_moved_are_no_damage():
    found = {"largest_weight": (5.0, 3.5)}
    assert damage(found, USUAL, HealthyBaseline()) == found
    assert damage(found, USUAL._replace(update_bound=3), HealthyBaseline()) == {}
    assert damage(found, USUAL, HealthyBaseline(periods=[WindowStats(update_bound=3)])) == {}
