"""Brings the options of any source into one shape: nested tables with today's names, and no bare headings.

A dot in a key separates tables, except in an option that is a dictionary, whose keys may be such as ``amd.com/gpu``.
A YAML key without a value is a heading, except for an option that holds a value. So both need the option's default.
This package's defaults are known at once, and those of other sections only once the base configuration is built.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import typing
from collections.abc import Callable, Mapping
from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.data import with_dataloader_sources
from monarch_titan.options.given import SourcedValue, key_path, lookup, merge, nested, top_layer
from monarch_titan.options.overlay import field_types
from monarch_titan.options.sections import SECTIONS
from monarch_titan.titan.configuration.names import current_name


def in_shape(source: SourcedValue) -> SourcedValue:
    """Nest the dotted keys of one source. Merging afterwards keeps the precedence.

    Raises ConfigError if the source sets an option twice.
    """
    tables = _with_nested_keys(source, lambda path: _is_ours(path) and not _dictionary_on(None, path))
    return with_dataloader_sources(tables)


def without_headings(merged: SourcedValue) -> SourcedValue:
    """Remove the bare headings at the top level and in this package's sections."""
    return _without_bare(merged, lambda path: "." not in path or (_is_ours(path) and not _holds_value(None, path)))


def in_shape_for(base: Any, merged: SourcedValue) -> SourcedValue:
    """Nest the dotted keys and remove the bare headings within the other sections of a base configuration, or None."""
    tables = _with_nested_keys(merged, lambda path: not _dictionary_on(base, path))
    return _without_bare(tables, lambda path: not _holds_value(base, path))


# Defaults ------------------------------------------------------------------------------------------------------------


@functools.cache
def _our_defaults() -> dict[str, Any]:
    return {name: section() for name, section in SECTIONS.items()}


def _is_ours(path: str) -> bool:
    return path.partition(".")[0] in SECTIONS


def _default(base: Any, path: str) -> Any:
    """Return the default of an option or a table under any of its names, or None if it is unknown."""
    if _is_ours(path):
        return lookup(_our_defaults(), path)
    default = lookup(base, path)
    return lookup(base, current_name(path)) if default is None else default


def _type_of(base: Any, path: str) -> Any:
    section, _, name = path.rpartition(".")
    owner = _default(base, section) if section else base
    return field_types(type(owner)).get(name) if dataclasses.is_dataclass(owner) else None


def _is_dictionary(base: Any, path: str) -> bool:
    hint = _type_of(base, path)
    may_be_one = any(each in (Any, dict) or typing.get_origin(each) is dict for each in (hint, *typing.get_args(hint)))
    default = _default(base, path)
    return isinstance(default, Mapping) or (default is None and may_be_one)


def _dictionary_on(base: Any, path: str) -> str:
    """Return the first option on a path that is a dictionary, or an empty string."""
    names = path.split(".")
    tables = (".".join(names[:depth]) for depth in range(1, len(names) + 1))
    return next((table for table in tables if _is_dictionary(base, table)), "")


def _holds_value(base: Any, path: str) -> bool:
    """Return whether null at a path would replace a value, rather than a table or nothing."""
    table = path.rpartition(".")[0]
    if not (dictionary := _dictionary_on(base, table)):
        return isinstance(_default(base, path), str | int | float | list | tuple)
    # ``monarch.callback_options`` has a table for each callback.
    has_tables = any(typing.get_origin(each) is dict for each in typing.get_args(_type_of(base, dictionary))[1:])
    return not (has_tables and dictionary == table)


# Dotted keys ---------------------------------------------------------------------------------------------------------


def _with_nested_keys(table: SourcedValue, is_section: Callable[[str], bool], path: str = "") -> SourcedValue:
    if not isinstance(table.value, dict) or (path and not is_section(path)):
        return table
    prefix = f"{path}." if path else ""
    result = dataclasses.replace(table, value={})
    for key, item in table.value.items():
        tree = nested(prefix + key, _with_nested_keys(item, is_section, prefix + key))
        result = _joined(result, lookup(tree, path) if path else tree, path)
    return result


def _joined(first: SourcedValue, second: SourcedValue, path: str) -> SourcedValue:
    """Join two spellings of one table or value. Raises ConfigError if one source gives them different values."""
    if isinstance(first.value, dict) and isinstance(second.value, dict):
        items = dict(first.value)
        for key, item in second.value.items():
            items[key] = _joined(items[key], item, f"{path}.{key}".lstrip(".")) if key in items else item
        return dataclasses.replace(first, value=items, line=first.line or second.line)
    under, over = sorted((first, second), key=lambda item: (top_layer(item), isinstance(item.value, dict)))
    changes_items = isinstance(under.value, list) and isinstance(over.value, dict)
    is_twice = top_layer(under) == top_layer(over) and not (changes_items or under.is_bare or over.is_bare)
    if is_twice and under.plain() != over.plain():
        values = " and ".join(json.dumps(each.plain(), ensure_ascii=False, default=str) for each in (first, second))
        raise ConfigError.must(path, "be set once", values, where=second.where)
    return merge(under, over)


# Headings ------------------------------------------------------------------------------------------------------------


def _without_bare(table: SourcedValue, is_heading: Callable[[str], bool], prefix: str = "") -> SourcedValue:
    """Remove the bare keys that are headings, and each table that had nothing else."""
    items = {}
    for key, item in table.value.items():
        path = key_path(prefix, key)
        if isinstance(item.value, dict) and item.value:
            if (rest := _without_bare(item, is_heading, f"{path}.")).value:
                items[key] = rest
        elif not (item.is_bare and is_heading(path)):
            items[key] = item
    return dataclasses.replace(table, value=items)
