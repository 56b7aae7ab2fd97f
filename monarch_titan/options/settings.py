"""A user's options under the names of a later TorchTitan, with the key that each came from.

Both translations collect their results here: from 0.1 and 0.2 to 0.3, and from 0.3 to 0.4.
"""

from __future__ import annotations

import dataclasses
import json
from collections import defaultdict
from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import REPLACES, SourcedValue, is_within, merge, nested, with_source
from monarch_titan.options.overlay import SCALARS

DEFAULT_LAYER = -2
"""The layer of values that no source sets. Legacy defaults have -1."""


class Settings:
    """Values by dotted path. If several keys set a path, the one from the source with the highest precedence wins.

    Args:
        last_wins: whether the last ``put`` wins if one source gives a path two values, instead of raising ConfigError.
    """

    def __init__(self, source: str, *, last_wins: bool = False) -> None:
        self.source = source
        self._last_wins = last_wins
        self.items: dict[str, SourcedValue] = {}
        self.keys: dict[str, str] = {}
        """The user's key for each path."""
        self.paths: dict[str, list[str]] = defaultdict(list)
        """The paths that each of the user's keys contributes to."""
        self.reasons: dict[str, str] = {}
        """A remark on a key, or the reason why it contributes to no path."""

    def put(self, key: str, path: str, item: SourcedValue) -> None:
        """Set a path from the user's ``key``. Raises ConfigError if its source contradicts itself."""
        if (other := self.items.get(path)) is not None:
            if other.layer == item.layer and other.plain() != item.plain() and not self._last_wins:
                raise ConfigError(
                    f"{key} and {self.keys[path]} set the same option; keep one of them.", where=item.where
                )
            if other.layer > item.layer:
                self.reasons[key] = f"{self.keys[path]} {REPLACES}"
                return
            self.drop(path, f"{key} {REPLACES}" if other.layer < item.layer else f"{key} overrides it")
        self.items[path] = dataclasses.replace(item, legacy_name=item.legacy_name or (key if key != path else ""))
        self.keys[path] = key
        self.paths[key].append(path)

    def default(self, path: str, value: Any) -> None:
        """Set a path unless the user does."""
        if path not in self.items:
            self.put("", path, with_source(value, self.source, layer=DEFAULT_LAYER))

    def drop(self, path: str, reason: str) -> None:
        """Remove a path, if it is set, and record the reason."""
        if self.items.pop(path, None) is not None:
            for key, paths in self.paths.items():
                if path in paths:
                    paths.remove(path)
                    self.reasons[key] = reason

    def below(self, table: str) -> list[str]:
        return [path for path in self.items if path != table and is_within(path, table)]

    def layer(self, path: str) -> int:
        return self.items[path].layer if path in self.items else DEFAULT_LAYER

    def value(self, path: str, default: Any = None, kind: type | None = None) -> Any:
        """Return the value at a path. Raises ConfigError if it is set and not of the type ``kind``."""
        if path not in self.items:
            return default
        value = self.items[path].plain()
        if kind is not None:
            self.require(type(value) is kind, path, f"be {SCALARS[kind]}")
        return value

    def take(self, path: str, default: Any = None, kind: type | None = None) -> Any:
        """Return and remove a value that is not a field, such as the name of a class."""
        value = self.value(path, default, kind)
        self.items.pop(path, None)
        return value

    def require(self, holds: bool, path: str, rule: str) -> None:
        """Raise ConfigError, with the user's name for the option, if a path is set and a rule does not hold."""
        if not holds and (item := self.items.get(path)) is not None:
            shown = json.dumps(item.plain(), ensure_ascii=False, default=str)
            raise ConfigError.must(item.legacy_name or path, rule, shown, where=item.where)

    def table(self, name: str = "") -> SourcedValue:
        """Return the values below a path, or all values, as nested tables."""
        tree = with_source({}, self.source)
        for path in sorted(self.below(name) if name else self.items, key=self.layer):
            tree = merge(tree, nested(path.removeprefix(f"{name}."), self.items[path]))
        return tree

    def take_table(self, name: str) -> SourcedValue:
        tree = self.table(name)
        for path in self.below(name):
            del self.items[path]
        return tree


def with_value(item: SourcedValue, value: Any) -> SourcedValue:
    """Return another value from the same place."""
    return dataclasses.replace(item, value=with_source(value, item.source, layer=item.layer).value, text=None)
