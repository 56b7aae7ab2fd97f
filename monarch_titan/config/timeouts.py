"""Compare the timeouts of a configuration with the order that ``runtime/timeouts.py`` requires."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from monarch_titan.runtime import timeouts
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

COLLECTIVE_TIMEOUTS = {
    "comm.train_timeout_seconds": "collective_timeout",
    "comm.init_timeout_seconds": "first_collective_timeout",
}
"""TorchTitan's option -> its name in ``installed.titan_options``."""


def contradictions(config: MonarchTrainer.Config) -> list[str]:
    """Return one line for each pair of timeouts that is in the wrong order."""
    lines = []
    for order in timeouts.ORDERS:
        shorter = _seconds(config, order.shorter)
        longer = _seconds(config, order.longer)
        if shorter is not None and longer is not None and shorter >= longer:
            lines.append(
                f"{order.shorter} ({shorter:g} s) should be shorter than {order.longer} ({longer:g} s), "
                f"or {order.otherwise}"
            )
    return lines


def _seconds(config: MonarchTrainer.Config, name: str) -> float | None:
    """Return the value of a constant or an option, or None if the option is derived from another."""
    if name.isupper():
        return getattr(timeouts, name)
    if name in COLLECTIVE_TIMEOUTS:
        return getattr(installed.titan_options(config), COLLECTIVE_TIMEOUTS[name])
    value = attrgetter(name)(config)
    return value / 1000 if value is not None and name.endswith("_ms") else value
