"""The error for an option that stands under the wrong table. It gives the line that would work."""

from __future__ import annotations

import contextlib
from collections.abc import Generator

from monarch_titan.config.sources import COMMAND_LINE
from monarch_titan.config.toml_text import inline
from monarch_titan.errors import UnknownOption, closest
from monarch_titan.options.given import SourcedValue, is_within, leaves, lookup
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.names import SHORT_NAMES, current_name

TYPO = 0.8
"""The similarity from which a key counts as a misspelling of an option in its own table."""

MAX_CANDIDATES = 3
"""A name that more tables have, such as ``enable``, does not tell which is meant."""


@contextlib.contextmanager
def suggesting_other_tables(given: SourcedValue) -> Generator[None]:
    """Let the error about an unknown key name the table that has an option of that name."""
    try:
        yield
    except UnknownOption as error:
        keys = [(key, item) for key, item in leaves(given) if is_within(key, error.option)]
        # A typo is reported at once. The list of all options takes the seconds in which TorchTitan loads.
        if not keys or _is_typo(error):
            raise
        key, item = keys[0]
        # A short name has the line that people write, also where the installed release has a longer one.
        if not (meant := error.suggestion if error.suggestion in SHORT_NAMES else _option_named_like(key)):
            raise
        message = f"unknown option {key}; did you mean {meant}? {_advice(given, meant, item)}."
        moved = UnknownOption(message, option=error.option, where=item.where)
        moved.suggestion = meant
        raise moved from error


def _is_typo(error: UnknownOption) -> bool:
    table, _, name = error.option.rpartition(".")
    other_table, _, other_name = error.suggestion.rpartition(".")
    return table == other_table and bool(closest(name, [other_name], cutoff=TYPO))


def _option_named_like(key: str) -> str:
    """Return the option that shares the longest end of its path with a key, or an empty string."""
    options = installed.options().native_paths()
    if key in options:  # of another class of its table, such as the other kind of dataloader
        return ""
    names = key.split(".")
    for start in range(len(names)):
        end = ".".join(names[start:])
        if found := [end] if end in options else [path for path in options if path.endswith(f".{end}")]:
            found = [path for path in found if is_within(path, names[0])] or found
            is_clear = len(set(map(current_name, found))) <= MAX_CANDIDATES
            return min(found, key=lambda path: (path.count("."), len(path), path)) if is_clear else ""
    return ""


def _advice(given: SourcedValue, option: str, item: SourcedValue) -> str:
    value = inline(item.as_written()) if item.written or not item.text else item.text
    if item.source == COMMAND_LINE:
        return f"Write '{option}={value}'" if "${" in value else f"Write {option}={value}"
    if item.line is None:  # YAML or a dictionary
        return f"Write {option}: {value} at the top level"
    names = option.split(".")
    # TOML refuses a dotted key for a table that also has a heading.
    for depth in range(len(names) - 1, 0, -1):
        table = lookup(given, ".".join(names[:depth]))
        if table is not None and table.line is not None and table.source == item.source:
            return f"Write {'.'.join(names[depth:])} = {value} in the table of line {table.line}"
    return f"Write {option} = {value} above the first table"
