"""``optimizer.lr`` and its siblings: short names for the arguments of a job's only optimizer."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Generator
from pathlib import Path
from typing import Any

from monarch_titan.errors import ConfigError, UnknownOption, closest
from monarch_titan.options.given import SourcedValue, is_within, leaves, lookup, merge, nested, without
from monarch_titan.titan.configuration.names import OPTIMIZERS, RATE, SHORT_NAMES, name_in_0_4

LISTS = ("optimizer.param_groups", OPTIMIZERS)

OUR_FILES = (Path(__file__).parents[2] / "configs").resolve()


def without_overridden(given: SourcedValue, config: Any = None) -> SourcedValue:
    """Let an argument that is set under a short and a long name have only the value with the higher precedence.

    Raises ConfigError if one source gives it two values. ``config``: see ``short_names_in``.
    """
    for short in short_names_in(given, config):
        long = SHORT_NAMES[short]
        item = lookup(given, short)
        others = {path: other for path in (long, name_in_0_4(long)) if (other := lookup(given, path)) is not None}
        lists = [each for path in LISTS if (each := lookup(given, path)) is not None and isinstance(each.value, list)]
        if any(other.layer > item.layer for other in (*others.values(), *lists)):
            given = without(given, short)
            continue
        for path, other in others.items():
            if other.layer == item.layer and other.plain() != item.plain():
                raise ConfigError(f"{short} and {path} set the same option; keep one of them.", where=item.where)
            given = merge(given, nested(path, item))
    return given


def short_names_in(given: SourcedValue, config: Any) -> list[str]:
    """List the short names that are set. A user's class in ``config`` that has such a field keeps it."""
    return [name for name in SHORT_NAMES if lookup(given, name) is not None and lookup(config, name, ...) is ...]


def with_long_names(given: SourcedValue, config: Any) -> SourcedValue:
    """Replace the short names by those of TorchTitan 0.3."""
    for short in short_names_in(given, config):
        item = dataclasses.replace(lookup(given, short), legacy_name=short)
        given = merge(without(given, short), nested(SHORT_NAMES[short], item))
    return given


def require_one(given: SourcedValue, config: Any, optimizers: int) -> None:
    """Raise ConfigError if a short name is set for a job with several optimizers, of which it would change one."""
    for short in short_names_in(given, config):
        item = lookup(given, short)
        # A file that extends ours and names another function has always got this rate for its first optimizer.
        if optimizers > 1 and Path(item.source).resolve().parent != OUR_FILES:
            rule = f"needs a job with one optimizer, got {optimizers}"
            raise ConfigError(f"{short} {rule}; name each, as in {SHORT_NAMES[short]}.", where=item.where)


@contextlib.contextmanager
def suggesting_short_names(given: SourcedValue) -> Generator[None]:
    """Let the error about an unknown key such as ``training.learning_rate`` lead to the short name."""
    try:
        yield
    except UnknownOption as error:
        key = next((key for key, _ in leaves(given) if is_within(key, error.option)), error.option)
        section, _, name = key.rpartition(".")
        near = RATE if name in ("lr", "learning_rate") else closest(key, SHORT_NAMES, cutoff=0.95)
        if near and section in ("", "optim", "optimizer", "training"):
            raise UnknownOption.named(key, near, where=error.where) from error
        raise
