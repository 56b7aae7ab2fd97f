"""What Hydra does not tell about a recipe's YAML files: each option's file, its comment, and how it is written."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from monarch_titan.options.given import SourcedValue, lookup, nested


class OptionOrigin(NamedTuple):
    file: Path
    reason: list[str]
    """The lines of its comment, if it has one."""


def as_written(given: SourcedValue, file: Path, table: str) -> SourcedValue:
    """Add the text of each number and switch to the values of a file, and mark its keys without a value.

    Args:
        table: the path at which ``given`` has the file's content.
    """
    import yaml

    root = yaml.compose(file.read_text(encoding="utf-8-sig"), yaml.SafeLoader)
    return nested(table, _with_texts(lookup(given, table), root)) if table else _with_texts(given, root)


def _with_texts(given: SourcedValue, node: Any) -> SourcedValue:
    import yaml

    match given.value, node:
        case dict(), yaml.MappingNode():
            yaml.SafeLoader("").flatten_mapping(node)  # applies <<
            nodes = {key.value: value for key, value in node.value}
            items = {key: _with_texts(item, nodes.get(key)) for key, item in given.value.items()}
            return dataclasses.replace(given, value=items)
        case list(), yaml.SequenceNode():
            return dataclasses.replace(given, value=list(map(_with_texts, given.value, node.value)))
        case None, yaml.ScalarNode():
            return dataclasses.replace(given, is_bare=not node.value)
        case int() | float(), yaml.ScalarNode():
            return dataclasses.replace(given, text=node.value)
    return given


def origins(files: Iterable[tuple[Path, str]]) -> dict[str, OptionOrigin]:
    """Return the origin of each option and table, by its dotted path.

    Args:
        files: in the order in which they are merged, each with the table that it is merged into.
    """
    import yaml

    found: dict[str, OptionOrigin] = {}
    for file, table in files:
        text = file.read_text(encoding="utf-8-sig")
        if isinstance(root := yaml.compose(text, yaml.SafeLoader), yaml.MappingNode):
            heading: list[str] | None = []
            for path, is_table, reason in _reasons(root, text.splitlines(), f"{table}." if table else ""):
                if is_table and heading is not None:  # the file's first comment is about its first value
                    heading += reason
                elif not is_table:
                    found[path] = OptionOrigin(file, [*(heading or ()), *reason])
                    heading = None
                elif reason:  # a later file adds to a table, but replaces a value and thus its reason
                    found[path] = OptionOrigin(file, reason)
    return found


def _reasons(table: Any, lines: list[str], prefix: str) -> Iterator[tuple[str, bool, list[str]]]:
    """Yield each key's path, whether it is a table, and its comment: the lines above it, and the end of its line."""
    for key, value in table.value:
        path = f"{prefix}{key.value}"
        start = key.start_mark
        if path == "defaults":
            continue
        above: list[str] = []
        for line in reversed(lines[: start.line] if not lines[start.line][: start.column].strip() else []):
            if not line.lstrip().startswith("#"):
                break
            above.insert(0, line)
        last = value.end_mark if value.end_mark.line == start.line else key.end_mark
        rest = lines[last.line][last.column :].lstrip(": ")
        comments = [each.lstrip("# ").rstrip() for each in (*above, *([rest] if rest.startswith("#") else []))]
        is_table = value.id == "mapping" and bool(value.value)
        yield path, is_table, [each for each in comments if not each.startswith("@package")]
        if is_table:
            yield from _reasons(value, lines, f"{path}.")
