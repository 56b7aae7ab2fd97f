"""DiLoCo's cost in GPU hours, from the losses in "Scaling Laws for DiLoCo" (https://arxiv.org/abs/2503.09799v1).

The *worth* of a GPU hour with DiLoCo is the fraction of an hour that tuned synchronous training needs for the same
loss. The manual and ``plan`` call it the token efficiency. The paper trains on 20 tokens per parameter, so compute
grows with the square of the parameters, and a loss that is 1% higher wastes 19% of the hours.

The range of the fit is its mean error on a held-out model, 1.2% of the loss, and is no confidence interval.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

LOSSES = {
    35e6: (3.485, {2: 3.508, 4: 3.554, 8: 3.621}),
    90e6: (3.167, {2: 3.182, 4: 3.213, 8: 3.265}),
    180e6: (2.950, {2: 2.957, 4: 2.981, 8: 3.019}),
    335e6: (2.784, {2: 2.788, 4: 2.808, 8: 2.841}),
    550e6: (2.653, {2: 2.657, 4: 2.673, 8: 2.698}),
    1.3e9: (2.460, {2: 2.464, 4: 2.472, 8: 2.493}),
    2.4e9: (2.326, {2: 2.323, 4: 2.332, 8: 2.351}),
    4e9: (2.224, {2: 2.220, 4: 2.230}),
    10e9: (2.090, {2: 2.086, 4: 2.096}),
}
"""By parameters: the synchronous loss, and DiLoCo's by replicas (tables 4 and 5)."""

EXPONENT = -0.0953
"""The synchronous loss is proportional to this power of the parameters (table 7)."""

FIT_ERROR = 0.012
"""The joint fit's mean error in the logarithm of the loss, on a model that was left out of it (table 11)."""

MOST_REPLICAS = max(replicas for _, losses in LOSSES.values() for replicas in losses)

MULOCO_EXCESS = {4: 0.010, 8: 0.017, 16: 0.033}
"""By replicas: the share by which DiLoCo's loss exceeds the synchronous one in a second tuned study, with AdamW and
3.1B parameters (https://arxiv.org/abs/2505.23725). The first two are read from a chart of its repository."""

CHEAP_REPLICAS = 4
"""With more replicas, each model of the paper lost about a fifth of its hours or more."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PublishedRun:
    """One of the paper's runs."""

    parameters: float
    replicas: int
    worth: float


@dataclass(frozen=True, kw_only=True, slots=True)
class ScalingFit:
    """The worth by the paper's joint fit, and its range if the loss is off by ``FIT_ERROR``."""

    worth: float
    low: float
    high: float
    extrapolated: bool


def measurements() -> list[PublishedRun]:
    """Return the paper's runs with several replicas."""
    return [
        PublishedRun(parameters=parameters, replicas=replicas, worth=_worth(loss / synchronous))
        for parameters, (synchronous, losses) in LOSSES.items()
        for replicas, loss in losses.items()
    ]


def nearest(parameters: float, replicas: int) -> PublishedRun:
    """Return the run with the nearest number of replicas, and among those with the nearest size."""

    def distance(run: PublishedRun) -> tuple[float, float]:
        return abs(math.log(run.replicas / replicas)), abs(math.log(run.parameters / parameters))

    return min(measurements(), key=distance)


def worth(parameters: float, replicas: int) -> float:
    """Return the worth in the nearest run. Beyond the replicas of all runs, it falls as the fit does.

    The fit itself would be kinder to a large model on 9 replicas than the runs are on 8.
    """
    run = nearest(parameters, replicas)
    if replicas <= MOST_REPLICAS:
        return run.worth
    return run.worth * fit(parameters, replicas).worth / fit(parameters, run.replicas).worth


def fit(parameters: float, replicas: int) -> ScalingFit:
    """Compare DiLoCo's joint fit (table 10) with the fit of synchronous training (table 7)."""
    diloco = 19.226 * parameters**-0.0985 * replicas**0.0116
    synchronous = 18.129 * parameters**EXPONENT
    worth = _worth(diloco / synchronous)
    error = _worth(math.exp(FIT_ERROR))
    covered = any(run.parameters >= parameters and run.replicas >= replicas for run in measurements())
    return ScalingFit(
        worth=worth, low=worth * error, high=worth / error, extrapolated=not covered or parameters < min(LOSSES)
    )


def in_muloco(replicas: int) -> PublishedRun:
    """Return the run of the second study with the nearest number of replicas."""
    count = min(MULOCO_EXCESS, key=lambda each: abs(math.log(each / replicas)))
    return PublishedRun(parameters=3.1e9, replicas=count, worth=_worth(1 + MULOCO_EXCESS[count]))


def _worth(loss_ratio: float) -> float:
    return loss_ratio ** (2 / EXPONENT)
