"""Answers whether an option is set, for files, arguments, TorchTitan's flags and programs alike."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from monarch_titan.config.legacy import LEGACY_SOURCE
from monarch_titan.config.sources import RECIPE, YAML
from monarch_titan.config.timeouts import COLLECTIVE_TIMEOUTS
from monarch_titan.options.given import SourcedValue, leaves, lookup
from monarch_titan.options.records import WATCHED, OptionOrigins
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.runtime import titan_flags
from monarch_titan.runtime.assignments import assigned, watch
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

ASSETS = "hf_assets_path"
CHECKPOINTS = "checkpoint.enable"
ENABLE = "fault_tolerance.enable"
EXCHANGE_TIMEOUT = "fault_tolerance.process_group_timeout_ms"
GRAPHS = "training.disable_cuda_graphs"
MOMENTUM = "fault_tolerance.outer_optimizer.momentum"
NESTEROV = "fault_tolerance.outer_optimizer.nesterov"
RANKS = "monarch.procs_per_host"
SYNC_STEPS = "fault_tolerance.sync_steps"

REPLICA_SECTIONS = ("fault_tolerance", "monarch")
"""Sections in which any option enables fault tolerance."""

CALLBACKS = ("callbacks", "callback_options")
"""The options of ``[monarch]`` that are exempt from that: a callback must not change the optimizer."""

TITAN_OPTIONS = COLLECTIVE_TIMEOUTS | {
    ASSETS: "tokenizer_folder",
    CHECKPOINTS: "checkpoints",
    GRAPHS: "cuda_graphs",
}
"""TorchTitan's option -> its name in ``installed.titan_options``."""

FUNCTION = "the configuration function"

PYTHON = "Python"
"""The source of the values that a program has set after ``load``, and of TorchTitan's flags."""


def options_set(config: MonarchTrainer.Config) -> dict[str, str]:
    """Return the source of each option that is set. An option that is missing takes its default.

    This is complete for the options whose default follows other options, and for those that they follow.
    The values of a configuration function count as defaults.
    """
    origins = config.torchtitan.origins
    sources = origins.sources | _set_after_loading(config) | dict.fromkeys(titan_flags.options(), PYTHON)
    if not (origins.loaded or config.fault_tolerance.enable):
        sources.setdefault(ENABLE, FUNCTION)
    return sources


def options_chosen(config: MonarchTrainer.Config) -> list[str]:
    """Return the options that the user has set, also those of ``[fault_tolerance]`` in a configuration function.

    The values of this package's recipes, and the defaults of an older TorchTitan, are not among them.
    """
    sources = options_set(config)
    chosen = [option for option, source in sources.items() if _is_of_user(source)]
    given = config.torchtitan.origins.underived or values_of(config)
    defaults = _values_below(FaultTolerance(enable=given[ENABLE]), "fault_tolerance")
    return chosen + [option for option, value in defaults if option not in sources and given[option] != value]


def _is_of_user(source: str) -> bool:
    is_our_recipe = source.startswith(RECIPE) and not source.endswith(YAML)
    return not is_our_recipe and source not in (FUNCTION, LEGACY_SOURCE)


def _set_after_loading(config: MonarchTrainer.Config) -> dict[str, str]:
    """Return the options that a program has assigned or changed. TorchTitan's sections show only changes."""
    loaded = config.torchtitan.origins.loaded
    if not loaded:
        return {}
    changed = {option for option, value in values_of(config).items() if value != loaded.get(option)}
    attributes = {f"{table}.{name}" for table in WATCHED for name in assigned(lookup(config, table)) or ()}
    written = attributes & loaded.keys()
    section = config.fault_tolerance
    if assigned(section) is None and section == FaultTolerance(enable=False):  # a new section that says only this
        written.add(ENABLE)
    if assigned(section.outer_optimizer) is not None and NESTEROV not in written:  # a momentum of 0 has changed it
        changed.discard(NESTEROV)
    if section.outer_optimizer.momentum_is_default:  # it has followed orthogonalize
        changed.discard(MOMENTUM)
    return dict.fromkeys(written | changed, PYTHON)


def sources_in(given: SourcedValue) -> dict[str, str]:
    """Return the source of each option of files and arguments. ``CHECKPOINTS`` stands for its names in any version."""
    switches = ("checkpoint", "checkpointer", "checkpointer.enable")
    return {CHECKPOINTS if key in switches else key: item.source for key, item in leaves(given)}


def record_loading(config: MonarchTrainer.Config, given: SourcedValue, underived: dict[str, Any]) -> None:
    """Give a configuration that has just been loaded its ``OptionOrigins``, and watch it for assignments."""
    origins = config.torchtitan.origins
    sources = {ENABLE: FUNCTION} | sources_in(given)
    enabling = ("monarch",) if sources[ENABLE] == LEGACY_SOURCE else origins.enabling
    if enabling:
        del sources[ENABLE]
    config.torchtitan = config.torchtitan.with_origins(
        dataclasses.replace(origins, sources=sources, underived=underived, loaded=values_of(config), enabling=enabling)
    )
    for table in WATCHED:
        watch(lookup(config, table))


def record_all_set(config: MonarchTrainer.Config) -> None:
    """Let all values count as set, so that no default is derived from them again."""
    config.torchtitan = config.torchtitan.with_origins(OptionOrigins(sources=dict.fromkeys(values_of(config), PYTHON)))


def values_of(config: MonarchTrainer.Config) -> dict[str, Any]:
    """Return the values of ``TITAN_OPTIONS`` and ``REPLICA_SECTIONS``. Lists, tables and objects become text."""
    options = installed.titan_options(config)
    values = {option: getattr(options, name) for option, name in TITAN_OPTIONS.items()}
    for name in REPLICA_SECTIONS:
        values.update(_values_below(getattr(config, name), name))
    return values


def _values_below(value: Any, option: str) -> Iterator[tuple[str, Any]]:
    if dataclasses.is_dataclass(value):
        for each in dataclasses.fields(value):
            yield from _values_below(getattr(value, each.name, None), f"{option}.{each.name}")
    else:
        yield option, value if isinstance(value, str | int | float | None) else repr(value)


def set_value(config: MonarchTrainer.Config, option: str, value: Any) -> None:
    """Set an option of ``TITAN_OPTIONS`` or of this package."""
    if option in TITAN_OPTIONS:
        setattr(installed.titan_options(config), TITAN_OPTIONS[option], value)
    else:
        table, _, name = option.rpartition(".")
        setattr(lookup(config, table), name, value)
