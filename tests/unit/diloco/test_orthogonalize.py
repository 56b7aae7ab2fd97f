"""Equal singular values in the matrices of a pseudo-gradient."""

from __future__ import annotations

import copy
import functools
import math

import pytest
import torch
from torch import nn

from monarch_titan import load
from monarch_titan.config.checks import check
from monarch_titan.config.writer import to_toml
from monarch_titan.diloco import orthogonalize
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import OuterOptimizer
from monarch_titan.quorum.outliers.base import BaseGuard
from monarch_titan.titan.model.matrices import block_matrices
from tests.support.float8_exchange import FLOAT8, Peers, same
from tests.support.outer_steps import Replica
from tests.support.whole_updates import ON, equalized, share_kept

OUTER = "fault_tolerance.outer_optimizer"
MATRICES = {"layers.0.wide": (8, 24), "layers.0.tall": (24, 8), "layers.0.experts": (3, 2, 8, 12)}
OTHERS = {"embedding": (16, 8), "layers.0.norm": (8,), "layers.0.router.gate": (3, 8), "lm_head": (16, 8)}


def model(shapes=MATRICES | OTHERS):
    root = nn.Module()
    for name, shape in shapes.items():
        *path, last = name.split(".")
        owner = root
        for part in path:
            if not hasattr(owner, part):
                owner.add_module(part, nn.Module())
            owner = getattr(owner, part)
        owner.register_parameter(last, nn.Parameter(torch.zeros(shape)))
    return root


def trained_pair(**options):
    """Return two replicas that have moved from 0, and their pseudo-gradients. An outer step applies the plain mean."""
    outer = OuterOptimizer(lr=1.0, momentum=0.0, nesterov=False, orthogonalize=True)
    pair = [Replica(manager, model(), outer_optimizer=outer, **options) for manager in Peers(2).managers]
    torch.manual_seed(0)
    for parameter in (each for replica in pair for each in replica.model.parameters()):
        parameter.detach().normal_().mul_(torch.logspace(0, -1, parameter.size(-1)))
    return pair, [{name: -each.detach().clone() for name, each in one.model.named_parameters()} for one in pair]


def assert_is_mean(replica, updates, weights, **tolerances):
    for name, parameter in replica.model.named_parameters():
        changed = [equalized(each[name]) if name in MATRICES else each[name] for each in updates]
        mean = sum(weight * each for weight, each in zip(weights, changed, strict=True)) / sum(weights)
        torch.testing.assert_close(-parameter.detach(), mean, **{"atol": 1e-4, "rtol": 1e-3} | tolerances, msg=name)


def end_step(pair):
    pair[0].manager.peers.together([replica.end_step for replica in pair])


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 0.0), (torch.bfloat16, 0.05)])
@pytest.mark.parametrize("size", [1e-6, 1.0, 1e6])
def test_singular_values_become_about_the_gain_times_their_mean(dtype, tolerance, size):
    torch.manual_seed(0)
    matrices = size * torch.randn(2, 16, 64) * torch.logspace(0, -1.5, 16)[:, None]
    result = orthogonalize.equalized(matrices.to(dtype), 2.5).float()
    before = torch.linalg.svdvals(matrices)
    ratios = torch.linalg.svdvals(result) / (2.5 * before.mean(1, keepdim=True))
    assert before.max() > 20 * before.min() and ratios.min() > 0.65 and ratios.max() < 1.35
    assert (result - equalized(matrices)).norm() < (tolerance + 1e-4) * result.norm()


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-4), (torch.bfloat16, 0.05)])
@pytest.mark.parametrize("size", [1e-6, 1.0, 1e6])
def test_update_of_a_low_rank_keeps_its_progress(dtype, tolerance, size):
    torch.manual_seed(0)
    update = size * (torch.randn(96, 2) @ torch.randn(2, 128) + 0.05 * torch.randn(96, 128))
    (result,) = orthogonalize.equalized(update[None].to(dtype), 2.5).float()
    before, after = torch.linalg.svdvals(update), torch.linalg.svdvals(result)
    assert share_kept(result, update) == pytest.approx(1, abs=tolerance)
    assert after[0] > 0.8 * before[0] and after[50] > 5 * before[50]
    assert (result - equalized(update)).norm() < tolerance * result.norm()


@pytest.mark.parametrize("size", [0.0, 1e-30, 1e30])
def test_extreme_matrix_stays_finite_and_does_not_grow_beyond_the_gain(size):
    result = orthogonalize.equalized(torch.full((1, 4, 6), size), 2.5)
    assert result.min() >= 0.99 * size and result.max() <= 2.51 * size


@pytest.mark.parametrize(
    ("name", "fuse"),
    [
        ("w13.weight", lambda gate, up: torch.stack([gate, up], -3)),
        ("w13", lambda gate, up: torch.stack([gate, up], -2)),
        ("mlp1_weight_EGD", lambda gate, up: torch.stack([gate, up], -2).flatten(-3, -2)),
        ("gate_up_proj.weight", lambda gate, up: torch.cat([gate, up], -2)),
    ],
)
@pytest.mark.parametrize("shape", [(12, 8), (3, 6, 8)])
def test_fused_gate_and_up_projection_are_two_matrices(name, fuse, shape):
    torch.manual_seed(0)
    gate, up = torch.randn(shape), 10 * torch.randn(shape)
    update = fuse(gate, up)
    fused = model({f"layers.0.feed_forward.{name}": update.shape})
    orthogonalizer = orthogonalize.Orthogonalizer(list(fused.named_parameters()), block_matrices([fused]), 2.5)
    orthogonalizer.apply([update], limit=100.0)
    torch.testing.assert_close(update, fuse(equalized(gate), equalized(up)), atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("piece", [1, 2**26])
def test_matrices_of_the_blocks_change_before_the_sum_and_each_expert_for_itself(monkeypatch, piece):
    monkeypatch.setattr(orthogonalize, "PIECE", piece)
    pair, updates = trained_pair()
    end_step(pair)
    assert_is_mean(pair[0], updates, (1, 1))
    same(pair)


@pytest.mark.parametrize("tokens", [25, 0])
def test_replica_keeps_its_weight(tokens):
    pair, updates = trained_pair()
    pair[1].sync.fragments[0].count_tokens(tokens, 100)
    end_step(pair)
    assert_is_mean(pair[0], updates, (1, tokens / 100))


def test_each_fragment_changes_its_own_matrices_also_in_float8():
    pair, updates = trained_pair(sync_steps=2, num_fragments=2, float8=FLOAT8)
    end_step(pair)
    end_step(pair)
    assert_is_mean(pair[0], updates, (1, 1), atol=0.2)
    same(pair)


class Measuring(BaseGuard):
    def write(self, section, drift, position, *, contributes):
        self.largest_update = float(drift.distance())


def refuse_wrong_sum(manager, is_right, reason):
    manager.refusals += not is_right()


def with_guards(pair):
    for replica in pair:
        replica.sync._guard = Measuring(replica.seen)
        replica.manager.confirm = functools.partial(refuse_wrong_sum, replica.manager)


def test_guard_and_norm_see_the_update_before_the_change_and_the_larger_result_passes_the_check():
    pair, updates = trained_pair()
    with_guards(pair)
    end_step(pair)
    (result,) = pair[0].outcomes
    own = torch.cat([each.flatten() for each in updates[0].values()])
    assert result.committed and result.update_norm == pytest.approx(own.norm())
    assert pair[0].sync._guard.largest_update == own.abs().max()
    assert max(equalized(updates[0][name]).abs().max() for name in MATRICES) > 1.1 * own.abs().max()


@pytest.mark.parametrize("float8", [None, FLOAT8])
@pytest.mark.parametrize("value", [100.0, 1e36, math.nan])
@pytest.mark.parametrize("moment", ["before", "after"])
def test_damage_in_the_buffer_never_reaches_the_model(moment, value, float8):
    pair, updates = trained_pair(float8=float8)
    with_guards(pair)
    (victim,) = pair[1].sync._orthogonalizers.values()
    index = list(updates[1]).index("layers.0.wide")
    apply = victim.apply

    def damage_once(shards, limit):
        del victim.apply
        if moment == "before":
            shards[index][0, 0] = value
        limit = apply(shards, limit)
        if moment == "after":
            shards[index][0, 0] = value
        return limit

    victim.apply = damage_once
    end_step(pair)
    assert [result.committed for result in pair[0].outcomes] == [False, True]
    assert_is_mean(pair[0], updates, (1, 1), atol=0.2 if float8 else 1e-4)


@pytest.mark.parametrize(
    ("options", "momentum", "ramp"),
    [
        ((), 0.9, True),
        ((ON,), 0.8, True),
        ((ON, f"{OUTER}.momentum=0.9"), 0.9, False),
        ((f"{OUTER}.momentum=0.9", ON), 0.9, False),
        ((ON, f"{OUTER}.ramp_momentum=false"), 0.8, False),
    ],
)
def test_option_brings_its_momentum_unless_that_is_set(tmp_path, options, momentum, ramp):
    config = load("llama3_debug", *options)
    (file := tmp_path / "config.toml").write_text(to_toml(config))
    for each in (config, copy.deepcopy(config), load(file)):
        outer = each.fault_tolerance.outer_optimizer
        assert (outer.momentum, outer.ramp_momentum) == (momentum, ramp)


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("fault_tolerance.semi_sync_method=none", 'orthogonalize must be false with .*"none"'),
        ("fault_tolerance.semi_sync_method=local_sgd", 'orthogonalize must be false with .*"local_sgd"'),
        ("torchtitan.lora.rank=4", "orthogonalize must be false for a model that trains no matrix"),
        ("fault_tolerance.fragment_update_alpha=0.7", "fragment_update_alpha must be below 0.65 with"),
        (f"{OUTER}.orthogonal_gain=inf", "orthogonal_gain must be finite"),
        (f"{OUTER}.orthogonal_gain=0", "orthogonal_gain must be .* got 0"),
    ],
)
def test_job_that_cannot_work_is_refused_by_name(option, message):
    with pytest.raises(ConfigError, match=message):
        check(load("llama3_debug", ON, option), files=False)
