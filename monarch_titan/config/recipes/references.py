"""A recipe's ``${...}`` references. As in Hydra, they are resolved after the arguments, which may hold some, too."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
from collections.abc import Generator, Iterable
from typing import Any

from monarch_titan import upstream
from monarch_titan.config.normalization import in_shape
from monarch_titan.config.recipes.hydra_syntax import with_hidden_variables
from monarch_titan.config.sources import COMMAND_LINE, parse_override
from monarch_titan.errors import ConfigError, reason_of
from monarch_titan.options.given import SourcedValue, key_path, leaves, lookup, merge, nested, stack, without
from monarch_titan.options.secret_options import looks_secret, may_hold_secret, texts_in
from monarch_titan.options.settings import with_value
from monarch_titan.options.variables import SHELL_OPTIONS, other_reference, variables_in, without_quoted_defaults
from monarch_titan.titan.configuration.names import SHORT_NAMES, current_name
from monarch_titan.titan.configuration.one_optimizer import without_overridden

MISSING = "???"
"""OmegaConf's mark for a value that an argument must give."""

OWN_RESOLVER = re.compile(r"\$\{\s*(?!oc\.)[\w.]+\s*:")
"""The call of a resolver that a program has registered. It may turn a secret into any text."""


def with_arguments(recipe: SourcedValue, overrides: Iterable[str] = ()) -> SourcedValue:
    """Apply ``key=value`` arguments, then resolve the references, except to variables. Raises ConfigError."""
    given = recipe
    for override in overrides:
        given = stacked(given, in_shape(parse_override(override)))
    given = without_overridden(given)
    return in_shape(_resolved(given, _referring(given)))  # a reference may give a table with dotted keys


def stacked(under: SourcedValue, over: SourcedValue) -> SourcedValue:
    """Merge a recipe's next file or an argument, with Hydra's rules for references and for ``MISSING``."""
    for path, item in list(leaves(over)):
        if item.value == MISSING and item.source != COMMAND_LINE and lookup(under, path) is not None:
            over = without(over, path)
    # With `a: ${b}`, the argument a.x=1 must not replace the whole table that `a` stands for.
    references = (path for path, item in leaves(under) if item.value != MISSING and _refers(item, path))
    return stack(_resolved(under, [path for path in references if _is_table(lookup(over, path))]), over)


def _is_table(item: SourcedValue | None) -> bool:
    return item is not None and isinstance(item.value, dict)


def _referring(given: SourcedValue) -> list[str]:
    return [path for path, item in leaves(given) if _refers(item, path)]


def _refers(item: SourcedValue, path: str) -> bool:
    """Return whether a value, or an item of it, is OmegaConf's to resolve."""
    match item.value:
        case dict():
            return any(_refers(each, path) for each in item.value.values())
        case list():
            return any(_refers(each, path) for each in item.value)
        case str() if item.source == COMMAND_LINE:
            return path not in SHELL_OPTIONS and bool(other_reference(item.value))
        case str():
            return "${" in item.value or item.value == MISSING
    return False


def _resolved(given: SourcedValue, paths: list[str]) -> SourcedValue:
    """Replace the values at some paths by what they refer to."""
    if not paths:
        return given
    from omegaconf import OmegaConf
    from omegaconf.errors import OmegaConfBaseException

    def walk(table: SourcedValue, content: Any, prefix: str) -> SourcedValue:
        items = dict(table.value)
        for key, item in table.value.items():
            if (path := key_path(prefix, key)) in paths:
                with _variables_read() as variables:
                    value = content[key]
                    if OmegaConf.is_config(value):
                        value = OmegaConf.to_container(value, resolve=True, throw_on_missing=True)
                if path in SHELL_OPTIONS and isinstance(value, str):  # here the quotes are OmegaConf's, not the shell's
                    value = without_quoted_defaults(value)
                items[key] = with_value(item, value)
                for variable in variables:
                    _require_no_secret(given, path, items[key], variable)
            elif _is_table(item):
                items[key] = walk(item, content[key], f"{path}.")
        return dataclasses.replace(table, value=items)

    try:
        return walk(given, OmegaConf.create(with_hidden_variables(_content(_under_all_names(given)))), "")
    except OmegaConfBaseException as error:
        reason = f"{error.full_key or 'a value'} cannot be resolved: {reason_of(error).rstrip('.')}."
        raise ConfigError(reason, where=lookup(given, str(error.full_key), given).where) from error


@contextlib.contextmanager
def _variables_read() -> Generator[list[str]]:
    """Yield a list that gets the variables whose values OmegaConf takes, as it does inside another reference."""
    variables = []

    def read(name: str, value: str | None, module: str, default: object) -> str | None:
        if value:
            variables.append(name)
        return value

    with upstream.variables_read_through(read):
        yield variables


def _require_no_secret(given: SourcedValue, path: str, resolved: SourcedValue, variable: str) -> None:
    """Raise ConfigError if a variable's value has lost its reference in an option that may not store it."""
    value = os.environ[variable]
    users_text = str(given.plain())
    # A value that the user has also written is no secret, such as the key in ${clusters.${oc.env:CLUSTER}}.
    if variable not in variables_in(users_text) or value in users_text:
        return
    is_changed = OWN_RESOLVER.search(str(lookup(given, path).plain()))
    reference = f"${{oc.env:{variable}}}"
    for option, item in leaves(dataclasses.replace(resolved, value={path: resolved})):
        texts = [text for text in texts_in(item.plain()) if text and (is_changed or value in text or text in value)]
        if texts and may_hold_secret(option, reference, value) and looks_secret(option, variable):
            rule = "have each variable outside other references"
            cause = f"its value would be stored. Write {reference} by itself, or {reference[:-1]},default}}."
            raise ConfigError.must(option, rule, f"{variable} inside one", cause=cause, where=resolved.where)


def _under_all_names(given: SourcedValue) -> SourcedValue:
    """Give the deciding value of each option to its other names, too.

    Else ``${training.seq_len}`` would miss the argument ``training.max_context_length=512``.
    """
    items = dict(leaves(given))
    deciding = {current_name(path): items[path] for path in sorted(items, key=lambda path: items[path].layer)}
    text = " ".join(str(items[path].plain()) for path in _referring(given))
    # Only names that are referred to are added, because a reference to a whole table would copy the others.
    others = (*SHORT_NAMES, *SHORT_NAMES.values())
    added = [name for name in others if re.search(rf"\.{re.escape(name.rpartition('.')[2])}\b", text)]
    for path in (*items, *added):
        item = deciding.get(current_name(path))
        if item is not None and item is not items.get(path):
            given = merge(given, nested(path, item))
    if "data.sources" in text and (sources := lookup(given, "dataloader.sources")) is not None:
        given = merge(given, nested("data.sources", sources))
    return given


def _content(given: SourcedValue, path: str = "") -> Any:
    """Return the plain tree for OmegaConf, to which an argument's literal ``${`` is no reference."""
    match given.value:
        case dict():
            return {key: _content(item, f"{path}.{key}".lstrip(".")) for key, item in given.value.items()}
        case list():
            return [_content(item, path) for item in given.value]
        case str() if not _refers(given, path):
            return re.sub(r"(\\*)\$\{", r"\1\1\\${", given.value)
    return given.value
