"""Gives a configuration that was made or changed in Python the classes and defaults that a file gets.

Checkpoints that ``load`` has turned on stay on, and its number of ranks stays while the degrees fit it. Of the settings
for ``torchtitan.model``, only the outer optimizer follows later changes.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.config.defaults import FOLLOWS, derive_defaults, has_replica_options, ranks_fit
from monarch_titan.config.origins import (
    ASSETS,
    CALLBACKS,
    ENABLE,
    EXCHANGE_TIMEOUT,
    GRAPHS,
    PYTHON,
    RANKS,
    REPLICA_SECTIONS,
    options_set,
    record_all_set,
    set_value,
)
from monarch_titan.config.pretrained_defaults import outer_settings
from monarch_titan.config.timeouts import COLLECTIVE_TIMEOUTS
from monarch_titan.config.writer import replaced_in
from monarch_titan.runtime.import_path import imported
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.names import current_name

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def complete(config: MonarchTrainer.Config, previous: ResumePoint = NEW_RUN) -> list[str]:
    """Derive the defaults that follow other options, in place, and return notes. Raises ConfigError.

    The values that ``load`` has derived are only a preview for the program, and are discarded first.
    """
    sources = options_set(config)
    by_program = {option for option, source in sources.items() if source == PYTHON}
    loaded = config.torchtitan.origins.loaded
    if loaded:
        _discard_preview(config, by_program)
    was_enabled = config.fault_tolerance.enable
    notes = [] if ENABLE in sources else _choose_fault_tolerance(config, by_program)
    gains_replicas = config.fault_tolerance.enable and not was_enabled
    if gains_replicas and config.torchtitan.model:
        for option, value, _ in outer_settings(config):
            if option not in sources:
                set_value(config, option, value)
    # A run that has trained on bytes although its program named a tokenizer's folder keeps the byte tokenizer.
    leaves_bytes = bool(loaded) and not loaded[ASSETS] and "tokenizer" not in replaced_in(previous)
    without_graphs = config.fault_tolerance.enable and current_name(GRAPHS) not in map(current_name, sources)
    installed.options().complete_components(config, tokenizer=leaves_bytes, without_graphs=without_graphs)
    derive_defaults(config, sources)
    config.monarch.callbacks = [_by_value(each) for each in config.monarch.callbacks]
    record_all_set(config)
    return notes


def _discard_preview(config: MonarchTrainer.Config, by_program: set[str]) -> None:
    """Reset the values that ``load`` has derived, so that they are derived again after the program's changes."""
    options = [*COLLECTIVE_TIMEOUTS, EXCHANGE_TIMEOUT, *FOLLOWS]
    # A program that divides the same ranks in another way keeps them.
    if not ranks_fit(config) or (config.monarch.scheduler == "allocation" and "monarch.scheduler" in by_program):
        options.append(RANKS)
    for option in options:
        if option not in by_program:
            set_value(config, option, config.torchtitan.origins.underived[option])


def _choose_fault_tolerance(config: MonarchTrainer.Config, by_program: set[str]) -> list[str]:
    """Enable fault tolerance if any option of replicas is set, and else disable it, as for a file. Returns notes."""
    origins = config.torchtitan.origins
    section = config.fault_tolerance
    before = section.enable
    enabling = by_program - {f"monarch.{name}" for name in CALLBACKS}
    causes = [option for option in enabling if option.partition(".")[0] in (origins.enabling or REPLICA_SECTIONS)]
    enable = bool(causes) or (not origins.loaded and has_replica_options(config))
    section.enable = enable or config.monarch.data_shards > 1
    if section.enable == before or config.monarch.data_shards > 1:
        return []
    if section.enable and not causes:
        return []
    if section.enable:
        return [f"{ENABLE} = true, because {min(causes)} is set; to train like plain TorchTitan, set it to false"]
    remedy = "for outer steps with one replica, set monarch.min_replicas = 1"
    return [f"{ENABLE} = false, because no option of replicas is changed; {remedy}"]


def _by_value(callback: Any) -> Any:
    """Return the class for a name in the running program, which the ranks cannot import."""
    if isinstance(callback, str) and callback.startswith("__main__."):
        with contextlib.suppress(AttributeError):  # the checks report it
            return imported(callback)
    return callback
