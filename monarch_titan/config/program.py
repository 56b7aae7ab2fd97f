"""Gives a configuration that was made or changed in Python the classes and defaults that a file gets.

Checkpoints that ``load`` has turned on stay on, and its number of ranks stays while the degrees fit it. Of the settings
for ``torchtitan.model``, only the outer optimizer follows later changes.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.choice import NEW_RUN, ResumePoint
from monarch_titan.config.defaults import FOLLOWS, derive_defaults, has_replica_options, ranks_fit
from monarch_titan.config.origins import (
    ASSETS,
    CALLBACKS,
    CORRECTED,
    ENABLE,
    EXCHANGE_TIMEOUT,
    PYTHON,
    RANKS,
    REPEATED,
    REPLICA_SECTIONS,
    VALIDATION,
    options_set,
    record_all_set,
    set_value,
)
from monarch_titan.config.published import outer_settings
from monarch_titan.config.timeouts import COLLECTIVE_TIMEOUTS
from monarch_titan.config.writer import replaced_in
from monarch_titan.options.given import lookup
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.runtime.import_path import imported
from monarch_titan.runtime.timeouts import LARGE_EXCHANGE_SECONDS
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def complete(config: MonarchTrainer.Config, previous: ResumePoint = NEW_RUN) -> list[str]:
    """Derive the defaults that follow other options, in place, and return notes. Raises ConfigError.

    The values that ``load`` has derived are only a preview for the program, and are discarded first.
    """
    sources = options_set(config)
    by_program = {option for option, source in sources.items() if source in (PYTHON, REPEATED)}
    loaded = config.torchtitan.origins.loaded
    stored = previous.config() if previous.step else {}
    if loaded:
        _discard_preview(config, by_program, stored)
    was_enabled = config.fault_tolerance.enable
    notes = [] if ENABLE in sources else _choose_fault_tolerance(config, by_program, previous)
    if sources.get(ENABLE) == REPEATED and config.torchtitan.origins.enabling:
        config.fault_tolerance.enable = config.monarch.data_shards > 1
    gains_replicas = config.fault_tolerance.enable and not was_enabled
    if gains_replicas and config.torchtitan.model:
        for option, value, _ in outer_settings(config):
            if option not in sources and lookup(stored, option, value) == value:
                set_value(config, option, value)
    # Before 0.3.0, a program that named another tokenizer's folder still trained on bytes. When such a run
    # resumes, it keeps the byte tokenizer.
    leaves_bytes = bool(loaded) and not loaded[ASSETS] and "tokenizer" not in replaced_in(previous)
    installed.options().complete_components(config, tokenizer=leaves_bytes, replicas=gains_replicas)
    if _keeps_timeout(config, sources, stored):
        set_value(config, EXCHANGE_TIMEOUT, lookup(stored, EXCHANGE_TIMEOUT))
        sources[EXCHANGE_TIMEOUT] = PYTHON
    derive_defaults(config, sources)
    for option in CORRECTED:
        if sources.get(option) == REPEATED and (value := lookup(config, option)) != loaded[option]:
            notes.append(f"{option} = {json.dumps(value)}, because the program's value contradicts its other options")
    config.monarch.callbacks = [_by_value(each) for each in config.monarch.callbacks]
    record_all_set(config)
    return notes


def _keeps_timeout(config: MonarchTrainer.Config, sources: Mapping[str, str], stored: Mapping[str, Any]) -> bool:
    """Return whether a resumed run had a default limit for a sum. Before 0.6.0, only recipes had the longer one."""
    short = FaultTolerance().process_group_timeout_ms
    is_unset = EXCHANGE_TIMEOUT not in sources and lookup(config, EXCHANGE_TIMEOUT) == short
    return is_unset and lookup(stored, EXCHANGE_TIMEOUT) in (short, 1000 * LARGE_EXCHANGE_SECONDS)


def _discard_preview(config: MonarchTrainer.Config, by_program: set[str], stored: Mapping[str, Any]) -> None:
    """Reset the values that ``load`` has derived, so that they are derived again after the program's changes.

    A resumed run keeps a value of ``FOLLOWS`` if that value and the options it follows are the same as in ``stored``.
    """
    options = [*COLLECTIVE_TIMEOUTS, EXCHANGE_TIMEOUT]
    for option, followed in FOLLOWS.items():
        if any(lookup(stored, each) != lookup(config, each) for each in (option, *followed)):
            options.append(option)
    if installed.titan_options(config).validates:
        options.append(VALIDATION)
    # A program that divides the same ranks in another way keeps them.
    if not ranks_fit(config) or (config.monarch.scheduler == "allocation" and "monarch.scheduler" in by_program):
        options.append(RANKS)
    for option in options:
        if option not in by_program:
            set_value(config, option, config.torchtitan.origins.underived[option])


def _choose_fault_tolerance(config: MonarchTrainer.Config, by_program: set[str], previous: ResumePoint) -> list[str]:
    """Enable fault tolerance if any option of replicas is set, and else disable it, as for a file. Returns notes.

    A resumed run keeps its setting.
    """
    origins = config.torchtitan.origins
    section = config.fault_tolerance
    before = section.enable
    enabling = by_program - {f"monarch.{name}" for name in CALLBACKS}
    causes = [option for option in enabling if option.partition(".")[0] in (origins.enabling or REPLICA_SECTIONS)]
    enable = bool(causes) or (not origins.loaded and has_replica_options(config))
    if (enable != before or config.monarch.callbacks) and previous.step:  # a callback has enabled it before 0.5.0
        enable = lookup(previous.config(), ENABLE, before)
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
