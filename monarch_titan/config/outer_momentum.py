"""Takes DiLoCo's outer momentum out of the default where it does harm: with one replica, and on trained weights.

The outer steps stay, because the guard against outliers and a recovery rely on them. But they only adopt the mean of
the replicas. The momentum pays for averaging, and one replica has nothing to average. It also applies each update
about 7 times, which a learning rate for fine-tuning does not allow for.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import CONFIG
from monarch_titan.options.given import is_within, lookup
from monarch_titan.options.sections import OuterOptimizer
from monarch_titan.stored.config import read_config
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.stored_options import stored_value

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def drop_outer_momentum(config: MonarchTrainer.Config, chosen: Collection[str], previous: ResumePoint) -> None:
    """Replace the default outer optimizer where it does harm, unless the run has trained with it.

    Args:
        chosen: the options that the user has set.
    """
    section = config.fault_tolerance
    is_set = any(is_within(each, "fault_tolerance.outer_optimizer") for each in chosen)
    is_diloco = section.enable and section.semi_sync_method == "diloco"
    if not is_diloco or is_set or section.outer_optimizer != OuterOptimizer():
        return
    is_alone = config.monarch.data_shards == 1 and not any(is_within(each, "fault_tolerance") for each in chosen)
    if previous.step and previous.plain is None:
        stored = read_config(previous.config_file)
        drops = (is_alone and not _has_momentum(stored)) or _is_tuned_without_momentum(stored)
    else:
        drops = is_alone or (not previous.step and _tunes_weights(config))
    if drops:
        section.outer_optimizer = OuterOptimizer(lr=1.0, momentum=0.0, nesterov=False)


def _tunes_weights(config: MonarchTrainer.Config) -> bool:
    """Return whether a new run begins with a model that was trained elsewhere, or is a later phase of such a run."""
    from monarch_titan.titan.saving.stored_weights import is_trained

    if (weights := installed.titan_options(config).initial_weights) is None:
        return False
    folder = Path(weights)
    if stored := read_config(folder / CONFIG):
        return _is_tuned_without_momentum(stored)
    if RunFolder.of_step_dir(folder) is not None:  # a run's last model
        return False
    loading = installed.titan_options(config).checkpoint_options
    return loading.initial_load_in_hf or (loading.initial_load_model_only and is_trained(weights))


def _is_tuned_without_momentum(stored: dict[str, Any]) -> bool:
    has_weights = any(stored_value(stored, f"checkpoint.initial_load_{each}") for each in ("path", "in_hf"))
    return has_weights and _is_diloco(stored) and not _has_momentum(stored)


def _is_diloco(stored: dict[str, Any]) -> bool:
    section = stored.get("fault_tolerance", {})
    return bool(section.get("enable", True) and section.get("semi_sync_method") == "diloco")


def _has_momentum(stored: dict[str, Any]) -> bool:
    if "fault_tolerance" not in stored:  # the oldest steps have no config.toml, and DiLoCo was their default
        return True
    return _is_diloco(stored) and bool(lookup(stored, "fault_tolerance.outer_optimizer.momentum"))
