"""The rule that tells an outlier from a healthy window. It is plain arithmetic, so all members get the same verdict.

Each statistic has the limit ``factor * reference + margin``. The reference is the baseline (its highest recent value),
or the lowest of the peers in this window if that is higher. The margins are what healthy training can add at any time,
whatever came before. A limit in standard deviations, as in EDiT (https://arxiv.org/abs/2412.07210), would flag a fixed
share of healthy windows, and those must stay untouched.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

LIMITS = {
    "loss": (1.0, 2.0),  # room for a change from code to prose; at least half of the reference, for other scales
    "gradient_norm": (10.0, 100.0),
    "optimizer_norm": (4.0, 1.5),  # gradients that are clipped at 1 cannot take it above 1.42
    "largest_update": (1.5, 0.0),  # its margin is the window's update bound
    "largest_weight": (1.25, 1.0),
}
"""Statistic -> factor and margin."""

WEIGHT_STATS = ("largest_update", "largest_weight")

LOSS_NOISE = 16.0
"""The margin of the loss grows by ``LOSS_NOISE / sqrt(tokens in the loss)``."""

USER_CHANGE = 10.0
"""The change of a weight that a user's code may make on purpose, as in pruning.

Only a peer that has run the same steps can show that a smaller change was not made on purpose."""

IMPOSSIBLE_CHANGE = 1e4
"""The change of a weight that even a user's code does not make, when it loads a model or computes an outer step."""

OVERFLOW = 1e18
"""The square of a larger norm is at the end of the range of float32."""

LONGEST_PERIOD = 1000
"""The cap on the steps of each of the baseline's two periods.

Early in a run, when the statistics fall fast, a period is a quarter of the steps so far.
"""

Excess: TypeAlias = dict[str, tuple[float, float]]
"""Statistic -> its value, and the limit that this exceeds."""


class WindowStats(NamedTuple):
    """The statistics of a replica's window, over all its ranks. 0 stands for an unknown value."""

    loss: float = 0.0
    """Mean of the quarter of the steps with the highest loss."""
    gradient_norm: float = 0.0
    """The highest of any step, before clipping."""
    optimizer_norm: float = 0.0
    """Root of the sum of the squared momentum and of Adam's second moments."""
    largest_update: float = 0.0
    """Largest distance of a weight from its global value."""
    largest_weight: float = 0.0
    """Largest magnitude of a weight. Replaces ``largest_update`` if gradients are averaged: no global values exist."""
    tokens: float = 0.0
    """Tokens in ``loss``."""
    whole_steps: float = 0.0
    """Steps of the window if the replica has skipped none of them."""
    update_bound: float = 0.0
    """The furthest that Adam can move a weight with the window's steps and learning rates."""
    first_loss: float = 0.0
    median_gradient_norm: float = 0.0
    is_edited: float = 0.0
    """1 if a user's code has edited the weights."""


class WindowStatistics(NamedTuple):
    """A member's window, as the rule needs it."""

    shard: int
    stats: WindowStats


@dataclass(slots=True)
class HealthyBaseline:
    """The highest statistics of the committed windows in the current period and in the one before."""

    periods: list[WindowStats] = field(default_factory=list)
    losses: dict[int, float] = field(default_factory=dict)
    """Shard -> loss of its last window. A shard's data may be harder than all that the periods have seen."""
    steps: int = 0
    period_ends: int = 0
    unapplied_gradient_norm: float = 0.0
    """The highest gradient norm of the last step, if gradients are averaged.

    The optimizer applied those gradients after its state was measured, so they show in the next ``optimizer_norm``.
    """

    def add(self, windows: Iterable[WindowStatistics], steps: int, shortest_period: int) -> None:
        """Remember the windows of an outer step, which has ``steps`` inner steps."""
        if self.steps >= self.period_ends:
            self.periods = [*self.periods[-1:], WindowStats()]
            self.period_ends = self.steps + max(shortest_period, min(self.steps // 4, LONGEST_PERIOD))
        self.steps += steps
        for _, stats in windows:
            both = self.periods[-1], stats
            _, update_bound = max((each.largest_update, each.update_bound) for each in both)
            highest = {name: max(getattr(each, name) for each in both) for name in WindowStats.__annotations__}
            self.periods[-1] = WindowStats(**highest | {"update_bound": update_bound})

    def highest(self, name: str) -> float:
        """Return the highest value of a statistic, or 0 if the baseline is empty."""
        return max((getattr(period, name) for period in self.periods), default=0.0)

    def note_losses(self, windows: Iterable[WindowStatistics]) -> None:
        """Remember the difficulty of the shards."""
        self.losses |= {shard: stats.loss for shard, stats in windows if stats.loss}


@dataclass(frozen=True, slots=True)
class OutlierVerdict:
    """The members whose windows are wrong."""

    outliers: dict[int, Excess]
    is_spike: bool = False
    """Whether every member that has trained is an outlier, so that there is no healthy state to heal from."""


def judge(
    trained: Mapping[int, WindowStatistics],
    others: Mapping[int, WindowStatistics],
    baseline: HealthyBaseline,
    *,
    has_user_code: bool,
) -> OutlierVerdict:
    """Return the verdict on an outer step.

    Args:
        trained: replica -> window, for the members that contribute.
        others: the same for the rest. They may have copied a wrong state, and are no evidence for a right one.
    """
    if not trained:
        return OutlierVerdict({})
    # Only the lowest two of each statistic can be a reference. Without this, the work would grow with members squared.
    lowest = {replica for name in LIMITS for replica in _lowest_two(trained, name)}
    if has_user_code:
        lowest |= _possible_witnesses(trained)
    alone = {}
    beside_peers = {}
    for replica, window in {**trained, **others}.items():
        peers = [trained[peer].stats for peer in lowest - {replica}]
        alone[replica] = excess(window, baseline, [], has_user_code=has_user_code)
        beside_peers[replica] = excess(window, baseline, peers, has_user_code=has_user_code)
    if len(trained) == 1:
        ((replica, window),) = trained.items()
        # No peer can show that a user's code has made the change that hurts this replica, unless we have seen its edit.
        strict = excess(window, baseline, [], has_user_code=False)
        if alone[replica] and "largest_update" in strict and not window.stats.is_edited:
            alone[replica].setdefault("largest_update", strict["largest_update"])
    if all(alone[replica] or beside_peers[replica] for replica in trained):
        return OutlierVerdict({replica: beside_peers[replica] | each for replica, each in alone.items()}, is_spike=True)
    return OutlierVerdict({replica: each for replica, each in beside_peers.items() if each})


def _lowest_two(windows: Mapping[int, WindowStatistics], name: str) -> list[int]:
    known = sorted((value, replica) for replica, each in windows.items() if (value := getattr(each.stats, name)))
    return [replica for _, replica in known[:2]]


def _possible_witnesses(windows: Mapping[int, WindowStatistics]) -> set[int]:
    """Return the lowest two replicas in each statistic of the weights, for each number of steps. See ``limits``."""
    by_steps: dict[float, dict[int, WindowStatistics]] = {}
    for replica, window in windows.items():
        by_steps.setdefault(window.stats.whole_steps, {})[replica] = window
    return {replica for group in by_steps.values() for name in WEIGHT_STATS for replica in _lowest_two(group, name)}


def excess(
    window: WindowStatistics, baseline: HealthyBaseline, peers: list[WindowStats], *, has_user_code: bool
) -> Excess:
    """Return the statistics of a window that exceed their limits."""
    found = limits(window, baseline, peers, has_user_code=has_user_code).items()
    return {name: (value, limit) for name, limit in found if (value := getattr(window.stats, name)) > limit}


def damage(found: Excess, own: WindowStats, baseline: HealthyBaseline) -> Excess:
    """Return those of a window's excessive statistics that training cannot produce, whatever its data is.

    Any loss and any gradient can be real. The optimizer's state then follows from the gradients, which may
    not be clipped, and the weights from the learning rate.
    """
    norms = [each for each in (own.gradient_norm, baseline.unapplied_gradient_norm) if each < OVERFLOW]
    _, per_gradient = LIMITS["optimizer_norm"]
    _, weight_limit = found.get("largest_weight", (0.0, 0.0))
    possible = {
        "loss": math.inf,
        "gradient_norm": OVERFLOW,
        "optimizer_norm": per_gradient * max(norms, default=0.0),
        "largest_update": own.update_bound,
        "largest_weight": weight_limit + max(own.update_bound, baseline.highest("update_bound")),
    }
    return {name: (value, limit) for name, (value, limit) in found.items() if value > possible[name]}


def limits(
    window: WindowStatistics, baseline: HealthyBaseline, peers: list[WindowStats], *, has_user_code: bool
) -> dict[str, float]:
    """Return the limit of each statistic that has a reference. Without one, ``largest_update`` gets a loose limit."""
    shard, own = window
    found = {}
    for name, rule in LIMITS.items():
        factor, margin = rule
        of_peers = _lowest_value(peers, own, name)
        if name in WEIGHT_STATS and has_user_code:
            # Only a peer that has run the same steps shows what the user's code does to the weights.
            witnesses = [each for each in peers if each.whole_steps >= max(own.whole_steps, 1)]
            if witnesses:
                # A witness may have the same damage. It excuses at most USER_CHANGE.
                of_peers = min(_lowest_value(witnesses, own, name), of_peers + USER_CHANGE / factor)
            else:
                margin += USER_CHANGE
        reference = max([of_peers, *(_comparable(each, own, name) for each in baseline.periods)])
        if name == "loss":
            reference = max(reference, baseline.losses.get(shard, math.inf))
            margin = max(margin, reference / 2) + (LOSS_NOISE / math.sqrt(own.tokens) if own.tokens else 0.0)
        if name == "largest_update":
            margin += own.update_bound
        if reference:
            found[name] = factor * reference + margin
        elif name == "largest_update":
            found[name] = margin + (IMPOSSIBLE_CHANGE if has_user_code else USER_CHANGE)
    return found


def _lowest_value(peers: list[WindowStats], own: WindowStats, name: str) -> float:
    """Return the lowest known value of a statistic among peers, or 0 if none is known."""
    return min(filter(None, (_comparable(each, own, name) for each in peers)), default=0.0)


def _comparable(other: WindowStats, own: WindowStats, name: str) -> float:
    """Return a statistic of the ``other`` window, for comparison with ``own``.

    Its ``largest_update`` is scaled up if that window had fewer steps or lower learning rates.
    """
    if name != "largest_update":
        return getattr(other, name)
    return other.largest_update * max(1.0, own.update_bound / other.update_bound) if other.update_bound else 0.0
