"""Format options as TOML. None becomes the string ``"null"``, because TOML has no null."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from typing import Any

from monarch_titan.options.given import OptionStatus, lookup


def as_toml(
    tree: dict[str, Any], heading: Sequence[str], settings: Iterable[OptionStatus] = (), first: Sequence[str] = ()
) -> str:
    """Format options as TOML below lines of comment.

    Args:
        settings: options with a reason, which becomes a comment.
        first: the tables that follow ``[torchtitan]``.
    """
    import tomlkit  # loading a recipe does not need it

    content = _with_toml_types(tree)
    document = tomlkit.document()
    order = ["torchtitan", *first]
    for line in heading:
        document.add(tomlkit.comment(line))
    if heading:
        document.add(tomlkit.nl())
    for key in sorted(content, key=lambda key: (_rank(content[key]), [*order, key].index(key))):
        document.add(key, tomlkit.item(content[key]))
    for row in settings:
        section, _, key = row.new.rpartition(".")
        table = lookup(document, section, {}) if section else document
        table[key] = tomlkit.item(_with_toml_types(row.value)).comment(row.reason)
    return tomlkit.dumps(document)


def inline(value: Any) -> str:
    """Format a value as one line of TOML."""
    import tomlkit

    array = tomlkit.array()  # a table in an array is written on one line
    array.append(_with_toml_types(value))
    return array.as_string()[1:-1]


def _with_toml_types(value: Any) -> Any:
    """Convert dataclasses, tuples and None, and put the keys of each table in the order that TOML requires."""
    if dataclasses.is_dataclass(value):
        value = {each.name: getattr(value, each.name) for each in dataclasses.fields(value) if each.name[0] != "_"}
    if isinstance(value, dict):
        items = [(str(key), _with_toml_types(item)) for key, item in value.items()]
        return dict(sorted(items, key=lambda item: _rank(item[1])))
    if isinstance(value, list | tuple):
        return [_with_toml_types(item) for item in value]
    return "null" if value is None else value


def _rank(value: Any) -> int:
    """Return 0 for a value, 1 for an array of tables and 2 for a table."""
    if isinstance(value, list):
        return int(bool(value) and all(isinstance(item, dict) for item in value))
    return 2 if isinstance(value, dict) else 0
