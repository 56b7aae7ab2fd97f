"""Repairs and extra hosts in ``plan``."""

from __future__ import annotations

import math

import numpy as np
import pytest

from monarch_titan.cli.main import main
from monarch_titan.estimate import repairs
from monarch_titan.estimate.repairs import best_extra, staffed_share


def drawn_share(replicas, hosts, extra, days, min_replicas):
    """Draw single faults and their repairs, and count the replicas with hosts on a random day of each run."""
    chance = np.random.default_rng(0)
    runs = 50_000
    pool = replicas * hosts + extra
    today = chance.uniform(0, days, runs)
    burst = chance.gamma(repairs.BURST_SHAPE, 1 / repairs.BURST_SHAPE, runs)
    run = np.repeat(np.arange(runs), chance.poisson(burst * pool * today / 256))
    scale = 7.5 / math.gamma(1 + 1 / repairs.REPAIR_SHAPE)
    back = chance.uniform(0, today[run]) + scale * chance.weibull(repairs.REPAIR_SHAPE, len(run))
    broken = np.bincount(run[back > today[run]], minlength=runs)
    staffed = np.minimum(replicas, (pool - broken) // hosts)
    return np.where(staffed < min_replicas, 0, staffed).mean() / replicas


@pytest.mark.parametrize(
    ("replicas", "hosts", "extra", "days", "min_replicas"),
    [(8, 16, 0, 2, 1), (8, 16, 0, 30, 1), (8, 16, 4, 90, 1), (8, 16, 2, 30, 8), (1, 32, 1, 30, 1), (4, 1, 0, 90, 1)],
)
def test_loss_is_that_of_drawn_faults(replicas, hosts, extra, days, min_replicas):
    lost = 1 - staffed_share(replicas, hosts, extra, days, min_replicas=min_replicas)
    assert lost == pytest.approx(1 - drawn_share(replicas, hosts, extra, days, min_replicas), rel=0.1)


@pytest.mark.parametrize("pool", [1, 400, 10**7])
def test_long_run_has_the_traces_share_of_hosts_in_repair(pool):
    assert 1 - staffed_share(pool, 1, 0, 10_000) == pytest.approx(7.5 / (256 + 7.5), rel=0.01)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("mtbf", "repair", "share"), [(1e308, 1, 1), (1, 1e-320, 1), (1e-320, 1e308, 0)])
def test_extreme_rates_give_all_or_nothing(mtbf, repair, share):
    assert staffed_share(8, 16, 0, 30, mtbf_days=mtbf, repair_days=repair) == pytest.approx(share, abs=1e-6)


@pytest.mark.parametrize(("replicas", "hosts"), [(4, 1), (2, 16), (8, 16), (1, 128), (8, 256)])
def test_no_number_of_extra_hosts_beats_the_recommended_one(replicas, hosts):
    needed = replicas * hosts
    staffed = [staffed_share(replicas, hosts, extra, 30) for extra in range(130)]
    useful = [share * needed / (needed + extra) for extra, share in enumerate(staffed)]
    assert useful[best_extra(needed, staffed.__getitem__)] == pytest.approx(max(useful), abs=1e-4)


@pytest.mark.parametrize("option", ["monarch.extra_hosts", "monarch.spares"])
def test_plan_refuses_a_negative_number_of_hosts(capsys, option):
    assert main(["plan", "llama3_debug", f"{option}=-9", "--gpu", "H200"]) == 2
    assert f"{option} must be at least 0, got -9." in capsys.readouterr().err
