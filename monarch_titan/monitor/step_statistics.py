"""The statistics besides the loss that a step reports, with their names in each view."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from statistics import fmean

from monarch_titan.control import events


@dataclass(frozen=True, kw_only=True, slots=True)
class StepReading:
    """One field of ``events.Step``."""

    field: str
    title: str
    """Its heading in the dashboard."""
    tracked: str
    """Its name in W&B and TensorBoard."""
    gauge: str
    """Its name in Prometheus, whose unit is ``gauge_factor`` times smaller."""
    gauge_help: str
    gauge_factor: float = 1.0
    combine: Callable[[list[float]], float] = fmean
    """Combines the replicas' values into the value of the run."""


READINGS = (
    StepReading(
        field="grad_norm",
        title="Gradient norm",
        tracked="optimizer/grad_norm",
        gauge="replica_grad_norm",
        gauge_help="Newest gradient norm of a replica, before clipping",
    ),
    StepReading(
        field="lr",
        title="Learning rate",
        tracked="optimizer/lr",
        gauge="replica_learning_rate",
        gauge_help="Newest learning rate of a replica",
    ),
    StepReading(
        field="mfu",
        title="MFU, %",
        tracked="device/mfu_percent",
        gauge="replica_mfu_ratio",
        gauge_help="Newest model FLOPs utilization of a replica",
        gauge_factor=0.01,
    ),
    StepReading(
        field="memory",
        title="Peak memory of a rank, GiB",
        tracked="device/memory_gib",
        gauge="replica_memory_bytes",
        gauge_help="Newest peak memory of a replica's logging rank",
        gauge_factor=2**30,
        combine=max,
    ),
)


def readings_of(steps: Iterable[events.Step]) -> Mapping[StepReading, float]:
    """Combine the replicas' readings of a step. A reading that none has, or that is not finite, is left out."""
    steps = list(steps)
    found = {}
    for reading in READINGS:
        values = (getattr(step, reading.field) for step in steps)
        if known := [value for value in values if value is not None and math.isfinite(value)]:
            found[reading] = reading.combine(known)
    return found
