"""The optimizer of the global parameters and its schedule.

On 2, 4 and 8 replicas of the Llama of ``make bench-loss``, an ``lr`` of 1.0 adds about 2 percentage points to the cost
in loss. An ``lr`` of 0.5, or a ramp to a momentum of 0.7, changes that cost by at most 1.5 points in either direction.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.runtime.import_path import imported

if TYPE_CHECKING:
    from monarch_titan.options.sections import FaultTolerance

ADAMS_MOMENTS = 2

RAMP_WINDOWS = 5
"""Distance from either end of the schedule at which the ramp limits the momentum to 0.5."""

SHORT_WINDOW_STEPS = 5
"""The ``sync_steps`` at which the ramp ends at a momentum of 0.5. From 15 steps, it reaches 0.9."""


def outer_sgd(config: FaultTolerance) -> dict[str, Any]:
    """Return the arguments of ``torch.optim.SGD`` for the global parameters."""
    outer = config.outer_optimizer
    plain = {"lr": outer.lr, "momentum": outer.momentum, "nesterov": outer.nesterov}
    return {"lr": 1.0} if config.semi_sync_method == "local_sgd" else plain


def is_custom(config: FaultTolerance) -> bool:
    """Return whether the user has chosen the class of the outer optimizer."""
    return config.semi_sync_method == "diloco" and bool(config.outer_optimizer.optimizer)


def custom_outer_optimizer(config: FaultTolerance) -> Callable[[list[torch.Tensor]], torch.optim.Optimizer]:
    """Return a factory for the user's outer optimizer. Raises any error of its import."""
    outer = config.outer_optimizer
    return functools.partial(imported(outer.optimizer), lr=outer.lr, **outer.options)


def outer_optimizer(config: FaultTolerance) -> Callable[[list[torch.Tensor]], torch.optim.Optimizer]:
    """Return a factory for the optimizer of the global parameters."""
    if is_custom(config):
        return custom_outer_optimizer(config)
    return functools.partial(torch.optim.SGD, **outer_sgd(config))


def moment_count(config: FaultTolerance) -> int:
    """Return the number of tensors of a parameter's size that the outer optimizer keeps for it."""
    if not is_custom(config):
        return int(config.uses_momentum)
    value = torch.zeros(2, 3, dtype=torch.float32, device="cpu")
    value.grad = torch.ones_like(value)
    try:
        with torch.random.fork_rng(devices=[]):
            optimizer = custom_outer_optimizer(config)([value])
            optimizer.step()
    except Exception:  # noqa: BLE001 (a user's optimizer may need a GPU, or other shapes)
        return ADAMS_MOMENTS
    return sum(getattr(each, "shape", None) == value.shape for each in optimizer.state[value].values())


def ramped_momentum(config: FaultTolerance, step: int, total_steps: int) -> float | None:
    """Return SGD's momentum for the outer step after inner step ``step``, or None if it has no ramp.

    A momentum m repeats each update m / (1 - m) times. Early updates are soon outdated, and near the end few inner
    steps remain to correct an overshoot. So the ramp limits the repeats to a share of the windows on either side.
    A short window has too few inner steps for that correction at any time, so it has a limit of its own.
    """
    if not (config.uses_momentum and config.outer_optimizer.ramp_momentum):
        return None
    windows = max(0, min(step, total_steps - step)) / config.sync_steps
    windows = min(windows, RAMP_WINDOWS * (config.sync_steps / SHORT_WINDOW_STEPS) ** 2)
    return min(config.outer_optimizer.momentum, windows / (windows + RAMP_WINDOWS))


def stable_alpha(config: FaultTolerance) -> float:
    """Return the ``fragment_update_alpha`` from which orthogonalized updates of SGD grow without bound.

    An outer step of r times the pseudo-gradient d overshoots the replicas by (r - 1) d. The share alpha of that is in
    the next pseudo-gradient, with the opposite sign. For such an alternating d, a momentum m changes r by a factor.
    """
    outer = config.outer_optimizer
    momentum = ramped_momentum(config, sys.maxsize // 2, sys.maxsize)
    momentum = outer.momentum if momentum is None else momentum
    factor = (1 + 2 * momentum if outer.nesterov else 1) / (1 + momentum)
    gain = max(1.0, outer.orthogonal_gain)  # with a lower one, an update still keeps all of its progress
    overshoot = outer.lr * gain * factor - 1
    return 1 / overshoot if overshoot > 0 else math.inf
