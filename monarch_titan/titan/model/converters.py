"""``[torchtitan.converters.NAME]``: low-precision versions of a model's layers.

TorchTitan converts a model inside its configuration function, which then needs torchao and a GPU. This package checks
the tables when the file is read, and converts the model only in the trainers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from monarch_titan.errors import ConfigError, WrongKey
from monarch_titan.options.given import SourcedValue, with_source
from monarch_titan.options.overlay import apply

AUTO_FILTER = "auto_filter_small_kn"
"""The entry of ``filter_fqns`` that leaves out the layers too small for FP8. On TorchTitan 0.3, it leaves out all."""

ENABLE = "enable"
"""The only key that this package adds to a converter's table. False disables the converter but keeps its settings."""

OPTION = "torchtitan.converters"


def check_tables(given: SourcedValue, names: Collection[str], defaults: Callable[[str], Any]) -> None:
    """Raise ConfigError for an unknown converter or an invalid option of one.

    Args:
        defaults: returns the default configuration of the converter with one of ``names``.
    """
    for name, table in given.value.items():
        if name not in names:
            raise WrongKey(
                f"{OPTION}.{name} must be one of {', '.join(names)}.", option=f"{OPTION}.{name}", where=table.where
            )
        _converter_config(name, table, defaults)


def enabled_tables(tables: Mapping[str, Any], names: Collection[str], defaults: Callable[[str], Any]) -> dict[str, Any]:
    """Return the configurations of the enabled converters by name, in the order of ``names``."""
    return {
        name: _converter_config(name, with_source(tables[name], "configuration"), defaults)
        for name in names
        if name in tables and tables[name].get(ENABLE, True)
    }


def _converter_config(name: str, table: SourcedValue, defaults: Callable[[str], Any]) -> Any:
    path = f"{OPTION}.{name}"
    if not isinstance(table.value, dict):
        raise WrongKey(f"{path} must be a table, got {table.plain()!r}.", option=path, where=table.where)
    given = dict(table.value)
    if (enable := given.pop(ENABLE, None)) is not None and not isinstance(enable.value, bool):
        raise ConfigError.must(f"{path}.{ENABLE}", "be true or false", repr(enable.plain()), where=enable.where)
    if derived := given.get("model_compile_enabled"):
        option = f"{path}.model_compile_enabled"
        raise WrongKey(f"{option} is derived from compile.enable.", option=option, where=derived.where)
    return apply(defaults(name), SourcedValue(value=given, source=table.source, line=table.line), path)
