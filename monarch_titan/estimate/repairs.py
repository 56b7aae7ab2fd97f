"""What repairs cost a reserved pool of hosts, and how many extra hosts pay for themselves.

All hosts are paid, and healthy at the start. Any healthy host serves any replica, and a replica trains if it has all
its hosts. A few repairs take months, so broken hosts accumulate during a run. Faults come in bursts, so the chance that
a host is in repair is itself random, and the same for all hosts: their number has a beta-binomial distribution.

The trace is InfiniteHBD's (https://arxiv.org/abs/2502.03885, https://github.com/stepfun-ai/InfiniteHBD-Trace): 394
repairs of 400 GPU servers in its first 259 days, if a fault within an hour of a repair counts as part of that repair.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

MTBF_DAYS = 150.0
"""Mean time between failures of one host, including those that a restart cures."""

REPAIRED = MTBF_DAYS / 256
"""The share of failures that need a repair. A host of the trace needs one per 256 days in service."""

REPAIR_DAYS = 7.5
"""The mean time of a repair in the trace."""

REPAIR_SHAPE = 0.45
"""The shape of the Weibull distribution that has this mean and the trace's median of 1.4 days."""

BURST_SHAPE = 2.2
"""mean**2 / (variance - mean) of the number of hosts in repair. The trace has a mean of 10.7 and a variance of 62."""

LARGE_POOL = 10_000
"""Beyond this many hosts, the distribution of the share in repair hardly depends on their number."""


def staffed_share(
    replicas: int,
    hosts: int,
    extra: int,
    days: float,
    *,
    min_replicas: int = 1,
    mtbf_days: float = MTBF_DAYS,
    repair_days: float = REPAIR_DAYS,
    speeds: Mapping[int, float] | None = None,
) -> float:
    """Return the mean share of the replicas that have all their hosts, during a run of ``days``.

    Args:
        hosts: the hosts of one replica.
        extra: the hosts of the pool beyond those of the replicas.
        min_replicas: while fewer replicas have hosts, none counts.
        speeds: the sizes that replicas may take -> their relative speed per host. The share is then one of the speed.
    """
    pool = replicas * hosts + extra
    counted = min(pool, LARGE_POOL)
    healthy = np.linspace(float(pool), 0, counted + 1)
    staffed = np.zeros_like(healthy)
    for size, speed in (speeds or {hosts: 1.0}).items():
        whole = np.minimum(replicas, healthy // size)
        staffed = np.maximum(staffed, np.where(whole < min_replicas, 0, whole) * speed * size / hosts)
    # Quantiles of the time of a repair, in units of its mean.
    repairs = (-np.log(_midpoints(1000))) ** (1 / REPAIR_SHAPE)
    repairs /= repairs.mean()
    means = []
    for elapsed in _midpoints(16):
        # No repair has lasted longer than the run so far.
        days_away = repair_days * float(np.minimum(repairs, elapsed * (days / repair_days)).mean())
        chances = _chances_in_repair(counted, odds=REPAIRED * days_away / mtbf_days)
        means.append((chances * staffed).sum())
    return float(np.mean(means)) / replicas


def _midpoints(intervals: int) -> np.ndarray:
    """Return the middles of equal intervals of the range from 0 to 1."""
    return (np.arange(intervals) + 0.5) / intervals


def _chances_in_repair(pool: int, odds: float) -> np.ndarray:
    """Return the chances that 0, 1, ... ``pool`` hosts are in repair, given the odds that one is."""
    beta = BURST_SHAPE / np.clip(odds, 1e-12, 1e12)
    broken = np.arange(pool)
    healthy = pool - broken
    ratios = healthy / (broken + 1) * (broken + BURST_SHAPE) / (healthy - 1 + beta)  # of each chance to the one before
    weights = np.cumprod(np.append(1.0, ratios))
    return weights / weights.sum()


def best_extra(needed: int, staffed: Callable[[int], float]) -> int:
    """Return the number of extra hosts, up to ``needed``, that gives the most training per paid host.

    Args:
        needed: the hosts of all replicas.
        staffed: returns the share of the replicas that have hosts, for a number of extra hosts.
    """
    best = 0
    best_share = 0.0
    extra = 0
    while extra <= needed and (in_use := needed / (needed + extra)) > best_share:
        if (share := in_use * staffed(extra)) > best_share:
            best = extra
            best_share = share
        extra += 1 + extra // 20  # the optimum is flat, so steps of 5% suffice
    return best
