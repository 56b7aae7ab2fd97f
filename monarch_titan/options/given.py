"""Option values with their file and line, and the error messages that point there."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import re
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from monarch_titan.errors import ConfigError

REPLACES = "replaces its value"
"""Ends the reason of a key that a later source overrides under another name. A run does not print it."""

NO_EFFECT = "it has no effect"
"""Reason for not applying a value that would change nothing."""

FREE_TABLES = ("monarch.callback_options.", "monarch.kubernetes.resources.", "monarch.kubernetes.controller_resources.")
"""Tables whose keys may have dots, such as ``"amd.com/gpu"``. A path quotes such a key, as TOML does."""

QUOTED_KEY = r'"(?:\\.|[^"\\])*"'


@dataclass(frozen=True, kw_only=True, slots=True)
class SourcedValue:
    """A value that the user set, with its source."""

    value: Any
    """A scalar, a ``list[SourcedValue]`` or, for a table, a ``dict[str, SourcedValue]``."""

    source: str
    """The file, or ``command line``."""

    line: int | None = None
    """Line in the file, if known."""

    text: str | None = None
    """Raw text from the command line or YAML, so that ``2024`` or ``24:00:00`` can be a text instead of a number."""

    is_bare: bool = False
    """Whether this is a YAML key with nothing after its colon. As the heading of a table, it changes nothing."""

    written: str = ""
    """The user's text, if it refers to environment variables. An option for text then takes ``text`` as it is."""

    legacy_name: str = ""
    """The option's name in a legacy file, if it differs from the current one."""

    note: str = ""
    """The reason why the value differs from the one that the user wrote."""

    layer: int = dataclasses.field(default=0, compare=False)
    """The precedence of the source. If an option is set under two names, the higher layer wins."""

    @property
    def where(self) -> str:
        return self.source if self.line is None else f"{self.source}:{self.line}"

    def plain(self) -> Any:
        """Return the value without its source; ``"null"`` becomes None."""
        match self.value:
            case dict():
                return {key: item.plain() for key, item in self.value.items()}
            case list():
                return [item.plain() for item in self.value]
        return None if self.value == "null" else self.value

    def as_written(self) -> Any:
        """Return the value as ``plain`` does, but with its references to environment variables."""
        if self.written:
            return self.written
        match self.value:
            case dict():
                return {key: item.as_written() for key, item in self.value.items()}
            case list():
                return [item.as_written() for item in self.value]
        return self.plain()

    def sources(self) -> list[str]:
        """List the distinct sources of this value and its items."""
        items = self.value.values() if isinstance(self.value, dict) else self.value
        inner = [source for item in items for source in item.sources()] if isinstance(self.value, dict | list) else []
        return list(dict.fromkeys(inner)) or [self.source]


def with_source(content: Any, source: str, lines: dict[str, int] | None = None, *, layer: int = 0) -> SourcedValue:
    """Attach a source to plain tables, lists and values; ``lines`` maps dotted paths to line numbers."""

    def walk(value: Any, option: str, line: int | None) -> SourcedValue:
        line = (lines or {}).get(option, line)  # an item of an inline table has the line of the table
        if isinstance(value, dict):
            value = {
                str(key): walk(item, f"{option}.{key}" if option else str(key), line) for key, item in value.items()
            }
        elif isinstance(value, list):
            value = [walk(item, f"{option}.{index}", line) for index, item in enumerate(value)]
        return SourcedValue(value=value, source=source, line=line, layer=layer)

    return walk(content, "", None)


def merge(under: SourcedValue, over: SourcedValue) -> SourcedValue:
    """Merge two trees; ``over`` takes precedence."""
    if over.is_bare:
        is_heading = under.value is None or isinstance(under.value, dict)
        return under if is_heading else dataclasses.replace(over, is_bare=False)
    if not isinstance(over.value, dict) or not isinstance(under.value, dict | list):
        return over
    if isinstance(under.value, dict):
        value = dict(under.value)
        for key, item in over.value.items():
            value[key] = merge(value[key], item) if key in value else item
        return dataclasses.replace(under, value=value)
    indexed = {str(index): item for index, item in enumerate(under.value)}
    merged = merge(dataclasses.replace(under, value=indexed), over)
    if added := [key for key in merged.value if key not in indexed]:
        raise ConfigError(f"there is no item {added[0]!r} in a list of {len(indexed)}.", where=over.where)
    return dataclasses.replace(under, value=list(merged.value.values()))


def stack(under: SourcedValue, over: SourcedValue) -> SourcedValue:
    """Merge the trees of two sources, and give the values of ``over`` higher layers than all those of ``under``."""
    return merge(under, _raised(over, top_layer(under) + 1))


def top_layer(given: SourcedValue) -> int:
    """Return the highest layer of a value and its items."""
    items = list(given.value.values()) if isinstance(given.value, dict) else given.value
    return max([given.layer, *map(top_layer, items)]) if isinstance(items, list) else given.layer


def _raised(given: SourcedValue, by: int) -> SourcedValue:
    value = given.value
    if isinstance(value, dict):
        value = {key: _raised(item, by) for key, item in value.items()}
    elif isinstance(value, list):
        value = [_raised(item, by) for item in value]
    return dataclasses.replace(given, value=value, layer=given.layer + by)


def key_path(prefix: str, key: str) -> str:
    """Return the path of a key. ``prefix`` is the path of its table with a final dot, or empty."""
    needs_quotes = prefix.startswith(FREE_TABLES) and not re.fullmatch(r"[\w-]+", key, re.ASCII)
    return prefix + (json.dumps(key, ensure_ascii=False) if needs_quotes else key)


def split_path(path: str) -> list[str]:
    """Split a path into its keys, which keep their quotes."""
    return re.findall(rf"{QUOTED_KEY}|[^.]+", path) if path.startswith(FREE_TABLES) else path.split(".")


def _unquoted_keys(path: str) -> list[str]:
    may_be_quoted = path.startswith(FREE_TABLES)
    return [json.loads(key) if may_be_quoted and key[0] == '"' else key for key in split_path(path)]


def nested(path: str, item: SourcedValue) -> SourcedValue:
    """Return the tables that hold a value at a dotted path."""
    for name in reversed(_unquoted_keys(path)):
        item = SourcedValue(value={name: item}, source=item.source, line=item.line)
    return item


def without(given: SourcedValue, path: str) -> SourcedValue:
    """Remove the value at a path through tables, and each table that had nothing else."""
    key, _, rest = path.partition(".")
    table = dict(given.value)
    if rest:
        table[key] = without(table[key], rest)
    if not rest or not table[key].value:
        del table[key]
    return dataclasses.replace(given, value=table)


def lookup(tree: Any, path: str, default: Any = None) -> Any:
    """Return the item at a dotted path through tables, lists and attributes. A SourcedValue gives a SourcedValue."""
    for name in _unquoted_keys(path):
        owner = tree.value if isinstance(tree, SourcedValue) else tree
        if isinstance(owner, list):
            owner = {str(index): item for index, item in enumerate(owner)}
        tree = owner.get(name, default) if isinstance(owner, Mapping) else getattr(owner, name, default)
    return tree


def require(holds: bool, option: str, rule: str, value: Any) -> None:
    """Raise ConfigError unless a rule holds: ``option must rule, got value.``"""
    if not holds:
        raise ConfigError.must(option, rule, json.dumps(value, ensure_ascii=False, default=str))


def at_least(lowest: float, section: Any, path: str, *names: str) -> None:
    for name in names:
        value = getattr(section, name)
        require(value >= lowest, f"{path}.{name}", f"be at least {lowest}", value)


def positive(section: Any, path: str, *names: str) -> None:
    for name in names:
        value = getattr(section, name)
        require(value > 0, f"{path}.{name}", "be greater than 0", value)


@dataclass(frozen=True, kw_only=True, slots=True)
class OptionStatus:
    """The outcome of loading one key."""

    old: str
    """The key in the file's dialect; empty for a default."""

    new: str
    """The path in the installed TorchTitan's configuration; empty if there is none."""

    value: Any
    status: Literal["applied", "default", "not applied", "refused"]
    reason: str = ""
    where: str = ""

    @classmethod
    def applied(cls, old: str, new: str, item: SourcedValue, reason: str = "") -> OptionStatus:
        return cls(old=old, new=new, value=item.plain(), status="applied", reason=reason, where=item.where)


def leaves(given: SourcedValue, prefix: str = "") -> Iterator[tuple[str, SourcedValue]]:
    """Yield each value or empty table with its dotted path."""
    for name, item in given.value.items():
        path = key_path(prefix, name)
        if isinstance(item.value, dict) and item.value:
            yield from leaves(item, f"{path}.")
        else:
            yield path, item


def applied_rows(given: SourcedValue, prefix: str = "") -> list[OptionStatus]:
    """Return a row for each key, as applied under its own name."""
    return [OptionStatus.applied(key, key, item) for key, item in leaves(given, prefix)]


@contextlib.contextmanager
def located(rows: Sequence[OptionStatus], source: str, one_name: Callable[[str], str] = str) -> Generator[None]:
    """Give a ConfigError the file and line of its option.

    Checks across options run on the finished configuration, which no longer knows its sources.
    """
    try:
        yield
    except ConfigError as error:
        raise with_location(error, rows, source, one_name) from error


def with_location(
    error: ConfigError, rows: Sequence[OptionStatus], source: str, one_name: Callable[[str], str] = str
) -> ConfigError:
    """Return the error with the place, and the user's name, of the first of its options that the user has set.

    Args:
        one_name: gives the same path for all names that the releases of TorchTitan have for an option.
    """
    at = functools.partial(ConfigError, option=error.option, related=error.related)
    placed = [row for row in reversed(rows) if row.where and row.new]
    for option in filter(None, (error.option, *error.related)):
        for row in placed:
            if one_name(option) == one_name(row.old):
                return at(str(error).replace(option, row.old, 1), where=row.where)
            if is_within(one_name(option), one_name(row.new)):
                name = option if one_name(row.old) == one_name(row.new) else f"{row.old} ({option} now)"
                return at(str(error).replace(option, name, 1), where=row.where)
    return at(error, where=source)


def is_within(path: str, table: str) -> bool:
    """Return whether a dotted path is ``table`` or lies below it."""
    return f"{path}.".startswith(f"{table}.")
