"""Lets a run that can have only one replica train as under torchrun.

Its outer steps stay, because the guard against outliers and a recovery rely on them. But they only adopt the replica's
own weights: DiLoCo's momentum pays for averaging, and one replica has nothing to average.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.choice import ResumePoint
from monarch_titan.options.given import is_within, lookup
from monarch_titan.options.sections import OuterOptimizer
from monarch_titan.stored.config import read_config

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def drop_outer_momentum(config: MonarchTrainer.Config, chosen: Collection[str], previous: ResumePoint) -> None:
    """Replace the default outer optimizer of a single replica, unless the run has trained with it.

    Args:
        chosen: the options that the user has set.
    """
    section = config.fault_tolerance
    is_alone = config.monarch.data_shards == 1 and section.enable and section.semi_sync_method == "diloco"
    is_set = section.outer_optimizer != OuterOptimizer() or any(is_within(each, "fault_tolerance") for each in chosen)
    if is_alone and not is_set and not _has_had_momentum(previous):
        section.outer_optimizer = OuterOptimizer(lr=1.0, momentum=0.0, nesterov=False)


def _has_had_momentum(previous: ResumePoint) -> bool:
    if not previous.step or previous.plain is not None:
        return False
    before = lookup(read_config(previous.config_file), "fault_tolerance")
    if before is None:  # the oldest steps have no config.toml, and DiLoCo was their default
        return True
    is_diloco = before.get("enable", True) and before.get("semi_sync_method") == "diloco"
    return bool(is_diloco and lookup(before, "outer_optimizer.momentum"))
