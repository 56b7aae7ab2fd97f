"""Load a TOML file and ``key=value`` arguments into a ``MonarchTrainer.Config``.

Precedence: the base configuration or the legacy defaults < ``extends`` < the file < the command line. Importing
TorchTitan takes seconds, so all checks that do not need it come first.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan import upstream
from monarch_titan.config import legacy, pretrained_defaults
from monarch_titan.config.checkpoint_defaults import needs_checkpoints, turn_on_checkpoints
from monarch_titan.config.copies import copy_config
from monarch_titan.config.defaults import derive_defaults, has_replica_options
from monarch_titan.config.normalization import in_shape, in_shape_for
from monarch_titan.config.option_warnings import notes
from monarch_titan.config.origins import CALLBACKS, REPLICA_SECTIONS, record_loading, sources_in, values_of
from monarch_titan.config.recipes import references
from monarch_titan.config.recipes.hydra_syntax import with_hidden_variables
from monarch_titan.config.sources import COMMAND_LINE, YAML, gather, with_overrides
from monarch_titan.config.wrong_table import suggesting_other_tables
from monarch_titan.errors import ConfigError, UnknownOption, WrongKey, message_of
from monarch_titan.options.data import spelling_of
from monarch_titan.options.given import (
    NO_EFFECT,
    OptionStatus,
    SourcedValue,
    applied_rows,
    is_within,
    leaves,
    located,
    lookup,
    merge,
    require,
    with_source,
)
from monarch_titan.options.overlay import apply
from monarch_titan.options.records import OptionOrigins
from monarch_titan.options.sections import SECTIONS, Base, FaultTolerance
from monarch_titan.resume.read_only import find_run
from monarch_titan.runtime.secret_values import follow_renaming
from monarch_titan.stored.config import REMOVED, RENAMED
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.one_optimizer import suggesting_short_names, without_overridden
from monarch_titan.titan.configuration.registry import expect_replica

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

Source = str | os.PathLike[str] | Mapping[Any, Any]
"""A file, a recipe's name, or a ``DictConfig``."""

FLEX = OptionStatus(
    old="", new="torchtitan.attn_backend", value="flex", status="default", reason="varlen lacks the sinks' gradient"
)


@dataclass(frozen=True, kw_only=True, slots=True)
class LoadedConfig:
    """A configuration and the status of each key of its file."""

    config: MonarchTrainer.Config
    rows: list[OptionStatus]
    notes: list[str]
    """Notes on options that were applied but may not have the expected effect."""
    settings: list[OptionStatus]
    """The options that were chosen for the model."""


@upstream.quiet_libraries()
def load(path: Source, *overrides: str) -> MonarchTrainer.Config:
    """Load a recipe, or a TOML file for any version of TorchTitan, and check every key and type.

    Args:
        path: a TOML file, a recipe's name or YAML file, or a ``DictConfig`` with the keys of such a file.
        overrides: ``key=value`` arguments in Hydra's grammar, applied in order; for a recipe also ``group=option``.

    Raises ConfigError with a one-line message that names the source, the option and the rule. Conflicts between options
    are left to :func:`monarch_titan.config.checks.check`.
    """
    return load_given(find(path, overrides)).config


def find(name: Source | None, overrides: Iterable[str] = ()) -> SourcedValue:
    """Read the options of a file, a recipe or a ``DictConfig``, if one is given, and apply ``key=value`` arguments.

    Raises ConfigError if there is no such file or recipe.
    """
    if name is None:
        return with_overrides(with_source({}, COMMAND_LINE), overrides)
    if isinstance(name, Mapping):
        content = upstream.content_of(name, with_hidden_variables)
        return _with_arguments(in_shape(with_source(content, "DictConfig")), overrides)
    path = Path(name)
    if path.suffix not in YAML and (path.suffix == ".toml" or path.exists() or len(path.parts) > 1):
        return gather(path, overrides)
    return _recipe(str(path), overrides)


def _recipe(name: str, overrides: Iterable[str]) -> SourcedValue:
    from monarch_titan.config.recipes import composition

    choices, rest = composition.split(overrides, name)
    return _with_arguments(composition.read(name, choices), rest)


def _with_arguments(recipe: SourcedValue, overrides: Iterable[str]) -> SourcedValue:
    """Apply the arguments, resolve the references, and expand the environment variables."""
    return with_overrides(references.with_arguments(recipe, overrides), ())


@installed.explaining_forks()
def load_given(given: SourcedValue) -> LoadedConfig:
    """Build the configuration from options with native or legacy names."""
    for option in (*RENAMED, *REMOVED):  # the name with the nearest spelling would be another option
        if (item := lookup(given, option)) is not None:
            new = f"{option.rpartition('.')[0]}.{RENAMED[option]}" if option in RENAMED else ""
            hint = f"did you mean {new}?" if new else "delete it: its default always applies."
            raise UnknownOption(f"unknown option {option}; {hint}", option=option, where=item.where)
    with spelling_of(given), suggesting_other_tables(given):
        return _loaded(given)


def _loaded(given: SourcedValue) -> LoadedConfig:
    reinterpreted = [item.note for _, item in leaves(given) if item.note]
    base = None
    if legacy.is_legacy(given):
        translation = legacy.translate(given)
        check_sections(translation.native)
        translation.raise_refused()
        given = translation.native
        rows = translation.rows
    else:
        check_sections(given)
        if not names_model(given):  # a user's optimizer may have an ``lr`` of its own, which is no short name
            base = _base_of(_expand_home(given))
        given = without_overridden(in_shape_for(base, given), base)
        rows = applied_rows(given)
    given = _with_local_validation(_expand_home(given))
    settings = []
    if names_model(given):
        with _located_in(given.value["torchtitan"]):
            given = pretrained_defaults.pinned(given)
        settings = pretrained_defaults.choose(given, build)
    base = base or _base_of(given)
    config = build(pretrained_defaults.with_settings(given, settings) if settings else given, base)
    # Only now, so that a mistake in our own sections is reported before TorchTitan loads.
    from monarch_titan.titan.checks.effects import options_without_effect
    from monarch_titan.titan.checks.wrong_training import lacks_gradient_of_sinks

    if not config.torchtitan.attn_backend and lacks_gradient_of_sinks(config):
        settings.append(FLEX)
        chosen = pretrained_defaults.with_settings(given, settings)
        config = build(chosen, base := _base_of(chosen))
    for_model = {row.new: row.value for row in settings}
    config.torchtitan = config.torchtitan.with_origins(replace(config.torchtitan.origins, for_model=for_model))
    rows = installed.options().renamed_rows(base, given, rows)
    for row in rows:
        follow_renaming(row.old, row.new)
    rows = [_with_lost_run(row, config.dump_folder) for row in rows]
    rows = _not_applied(rows, options_without_effect(config))
    started = copy_config(config, installed.titan_options(config).model)
    turn_on_checkpoints(started)
    return LoadedConfig(config=config, rows=rows, notes=reinterpreted + notes(started), settings=settings)


def _not_applied(rows: list[OptionStatus], options: list[str]) -> list[OptionStatus]:
    """Return the rows, with the keys of some options marked as having no effect."""
    result = []
    for row in rows:
        is_marked = row.status == "applied" and any(is_within(row.new, option) for option in options)
        result.append(dataclasses.replace(row, status="not applied", reason=NO_EFFECT) if is_marked else row)
    return result


def _with_lost_run(row: OptionStatus, used: str) -> OptionStatus:
    """If ``row`` is an overridden ``dump_folder`` with checkpoints, add to its reason that this run is not resumed."""
    is_lost = row.status == "not applied" and row.old.endswith("dump_folder") and row.value != used
    if is_lost and (steps := find_run(Path(str(row.value)).expanduser()).steps()):
        return dataclasses.replace(
            row, reason=f"{row.reason}, so the run in {row.value}, at step {steps[-1]}, is left alone"
        )
    return row


def names_model(given: SourcedValue) -> bool:
    """Return whether ``torchtitan.model`` is set. Raises ConfigError if ``[torchtitan]`` contradicts itself."""
    if (table := given.value.get("torchtitan")) is None:
        return False
    base = apply(Base(), table, "torchtitan")
    rule = f"be left out {'with' if base.model else 'without'} torchtitan.model"
    with _located_in(table):
        for name in ("module", "config", "flavor") if base.model else ("revision", "train_from_scratch"):
            require(not getattr(base, name), f"torchtitan.{name}", rule, getattr(base, name))
    return bool(base.model)


def base_config(base: Base) -> MonarchTrainer.Config:
    """Return the configuration that ``[torchtitan]`` names, with this package's sections. Raises ConfigError."""
    config = installed.base_configs().base_config(base)
    from monarch_titan.training.trainer import as_monarch

    try:
        config = dataclasses.replace(as_monarch(config), torchtitan=base)
    except ConfigError:
        raise
    except (NotImplementedError, ValueError) as error:  # only now are the values checked that a function has assigned
        raise ConfigError.about("torchtitan.config", f"TorchTitan refuses its options: {message_of(error)}") from error
    installed.options().complete_components(config)
    return config


def build(given: SourcedValue, base: MonarchTrainer.Config | None = None) -> MonarchTrainer.Config:
    """Apply the options to ``base``, the configuration that ``[torchtitan]`` names. Legacy names are not accepted."""
    given = _with_local_validation(_expand_home(given))
    with suggesting_short_names(given):
        config = installed.options().apply_options(base or _base_of(given), given)
    sources = sources_in(given)
    # A local run gets them at its start: until then, a program may turn them on with TorchTitan's defaults.
    if config.monarch.scheduler != "local" and needs_checkpoints(config, sources):
        return build(merge(with_source({"checkpoint": {"enable": True}}, given.source), given), base)
    config = copy_config(config, installed.titan_options(config).model)  # the base configuration may be used again
    installed.options().complete_components(config)  # TorchTitan 0.4 may have called the function again
    ramp = lookup(given, "fault_tolerance.outer_optimizer.ramp_momentum")
    if ramp is not None and isinstance(ramp.value, bool):
        config.fault_tolerance.outer_optimizer.ramp_momentum = ramp.value  # it is set, even if it equals the default
    underived = values_of(config)
    derive_defaults(config, sources)
    record_loading(config, given, underived)
    return config


def _with_local_validation(given: SourcedValue) -> SourcedValue:
    """Select ``local_text`` for validation files whose dataset is not named.

    Local files of C4 are still read by TorchTitan's own dataset.
    """
    table = lookup(given, "validator.dataloader")
    if table is None or not isinstance(table.value, dict) or "dataset" in table.value:
        return given
    path = table.value["dataset_path"].value if "dataset_path" in table.value else None
    if isinstance(path, str) and path != "null":
        is_c4 = any(Path(path, "en").glob("c4-*")) or path.rstrip("/").endswith(("/c4", "c4_test"))
    else:
        is_c4 = "sources" not in table.value
    if is_c4:
        return given
    return merge(with_source({"validator": {"dataloader": {"dataset": "local_text"}}}, table.source), given)


def _base_of(given: SourcedValue) -> MonarchTrainer.Config:
    table = given.value.get("torchtitan")
    base = Base() if table is None else apply(Base(), table, "torchtitan")
    if not (base.model or (base.module and (base.config or base.flavor))):
        raise ConfigError(
            'add a base configuration: a table [torchtitan] with module = "llama3" and '
            'config = "llama3_debugmodel", TorchTitan\'s --module and --config, or flavor = "8B" for a bare model.',
            where=given.source,
        )
    expect_replica(base, given)
    with _located_in(given.value["torchtitan"]):
        config = base_config(base)
    sections = given.value.keys() & REPLICA_SECTIONS
    table = given.value["monarch"].value if "monarch" in sections else None
    if isinstance(table, dict) and table and table.keys() <= set(CALLBACKS):
        sections.remove("monarch")
    if not (sections or has_replica_options(config)):
        config.fault_tolerance = FaultTolerance(enable=False)  # no replica option is set: plain TorchTitan
        config.torchtitan = base.with_origins(OptionOrigins(enabling=REPLICA_SECTIONS))
    return config


def _expand_home(given: SourcedValue) -> SourcedValue:
    """Expand a leading ``~/`` in every string value, as a shell would."""
    value = given.value
    if isinstance(value, dict):
        value = {name: _expand_home(item) for name, item in value.items()}
    elif isinstance(value, list):
        value = [_expand_home(item) for item in value]
    elif isinstance(value, str) and value.startswith("~/"):
        value = os.path.expanduser(value)
    return dataclasses.replace(given, value=value)


def check_sections(given: SourcedValue) -> None:
    """Raise ConfigError for a wrong key or type in this package's sections. This does not load TorchTitan."""
    for name, section in SECTIONS.items():
        item = given.value.get(name)
        if item is not None and not isinstance(item.value, dict):
            raise WrongKey(f"{name} must be a table, got {item.plain()!r}.", option=name, where=item.where)
        if item is not None:
            apply(section(), item, name)


def _located_in(table: SourcedValue) -> contextlib.AbstractContextManager[None]:
    """Give a ConfigError the line of its option in ``[torchtitan]``, or else that of the table."""
    return located(applied_rows(table, "torchtitan."), table.where)
