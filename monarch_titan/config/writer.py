"""The resolved configuration as a TOML file that trains the same run again."""

from __future__ import annotations

import dataclasses
import typing
from typing import Any

import tomlkit

from monarch_titan import titan
from monarch_titan.config.loader import base_config
from monarch_titan.options.overlay import expressible

NO_BASE = "Made in Python: to train this file, name the configuration function that it started from in [torchtitan]."


def to_toml(config: Any) -> str:
    """``config.toml`` of a run: everything that TOML can say about a ``MonarchTrainer.Config``.

    :func:`monarch_titan.config.loader.load` reads it back to an equal configuration. Code, such as the model, is what
    ``[torchtitan]`` names. What was exchanged for another class in Python cannot be said; a comment names it.
    """
    chosen = config.torchtitan
    base = base_config(chosen) if chosen.config or chosen.flavor else None
    exchanged: list[str] = []
    if base is not None:
        titan.match_components(base, config)
        if titan.facts(config).model_name != titan.facts(base).model_name:
            exchanged.append("model_spec")
    content = _table(config, base, "", exchanged)
    for section, keys in titan.extra_keys(config).items():
        if not isinstance(content.get(section), str):
            content[section] = keys | content.get(section, {})
    document = tomlkit.document()
    if base is None:
        document.add(tomlkit.comment(NO_BASE))
    for option in exchanged:
        document.add(tomlkit.comment(f"{option} was exchanged in Python and is not what [torchtitan] makes it."))
    # [torchtitan] comes first, but plain options of the top level must stand before all tables.
    for name in sorted(content, key=lambda name: (_is_table(content[name]), name != "torchtitan")):
        document.add(name, tomlkit.item(content[name]))
    return tomlkit.dumps(document)


def _table(config: Any, base: Any, option: str, exchanged: list[str]) -> dict[str, Any]:
    """A dataclass as a table, tables last as TOML wants it; ``base`` is what is there when nothing is said."""
    hints = typing.get_type_hints(type(config))
    table = {}
    for f in dataclasses.fields(config):
        if f.name.startswith("_") or not expressible(hints[f.name]):
            continue
        path = f"{option}.{f.name}" if option else f.name
        value, old = getattr(config, f.name), getattr(base, f.name, None)
        if dataclasses.is_dataclass(value):
            if base is not None and type(value) is not type(old):
                exchanged.append(path)
            value = _table(value, old, path, exchanged)
        if value == {} or (value is None and old is None):
            continue  # nothing to say
        table[f.name] = _value(value)
    return dict(sorted(table.items(), key=lambda item: _is_table(item[1])))


def _value(value: Any) -> Any:
    """A field's value in TOML's types: None is the string "null", tuples are lists."""
    if dataclasses.is_dataclass(value):
        return {f.name: _value(getattr(value, f.name)) for f in dataclasses.fields(value) if not f.name.startswith("_")}
    if isinstance(value, dict):
        return {str(key): _value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_value(item) for item in value]
    return "null" if value is None else value


def _is_table(value: Any) -> int:
    """0 for a value, 1 for an array of tables, 2 for a table: the order that TOML needs."""
    if isinstance(value, list):
        return int(bool(value) and all(isinstance(item, dict) for item in value))
    return 2 * isinstance(value, dict)
