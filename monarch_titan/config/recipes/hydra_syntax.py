"""Hides from OmegaConf the ``${...}`` that are not its to resolve: environment variables, and the shell's.

OmegaConf would put a variable's value in as text, also where it is a number or a secret. So variables pass through
it as they are, and ``sources.with_overrides`` expands them afterwards, as it does for a TOML file.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from monarch_titan.options.variables import SHELL_OPTIONS, expand_variables

WITH_VARIABLES = "monarch_titan.with_variables"
"""The resolver for a reference inside another one, as in ``${sizes.${size}}``, which needs its value at once."""

BRACE = re.compile(r"(\\*)\$\{|[{}]")

SHELL_KEYS = {option.rpartition(".")[2] for option in SHELL_OPTIONS}
"""A table with such a key may be anywhere, because a reference can put it in its place."""


def with_hidden_variables(tree: dict[str, Any]) -> dict[str, Any]:
    """Return a tree of plain values in which OmegaConf resolves only the references to its options and resolvers."""
    from omegaconf import OmegaConf

    if not OmegaConf.has_resolver(WITH_VARIABLES):
        OmegaConf.register_new_resolver(WITH_VARIABLES, _expanded)

    def walk(value: Any, key: object) -> Any:
        match value:
            case dict():
                return {name: walk(item, name) for name, item in value.items()}
            case list():
                return [walk(item, key) for item in value]
            case str():
                is_shell_code = str(key).rpartition(".")[2] in SHELL_KEYS
                return _escaped(value, tree.keys() if is_shell_code else None)
        return value

    return walk(tree, "")


def _expanded(value: Any) -> Any:
    return expand_variables(value, "a reference") if isinstance(value, str) else value


def _escaped(text: str, sections: Collection[str] | None) -> str:
    """Escape the variables in a text. For shell code, ``sections`` has the top-level keys that it may refer to."""
    closings: list[str] = []  # of the references that are open

    def edit(brace: re.Match[str]) -> str:
        if brace[0] == "}":
            return closings.pop() if closings else "}"
        is_opening = brace[0] != "{" and len(brace[1]) % 2 == 0  # an odd number of backslashes escapes it
        rest = text[brace.end() :]
        if is_opening and closings and not re.match(r"\s*oc\.env\s*:", rest):
            closings.append("}}")
            return f"{brace[0]}{WITH_VARIABLES}:${{"
        if closings or (is_opening and _is_reference(rest, sections)):
            closings.append("}")
            return brace[0]
        return f"{brace[1]}\\${{" if is_opening else brace[0]

    return BRACE.sub(edit, text)


def _is_reference(rest: str, sections: Collection[str] | None) -> bool:
    """Return whether OmegaConf has to resolve the ``${`` before ``rest``."""
    from omegaconf import OmegaConf

    if call := re.match(r"\s*([\w.]+)\s*:", rest):
        return call[1] != "oc.env" and (sections is None or OmegaConf.has_resolver(call[1]))
    first_key = re.split(r"[.\[}]", rest, maxsplit=1)[0].strip()
    is_path = re.match(r"[\w.]*\.\w+\}", rest)  # no variable of a shell has a dot
    return sections is None or bool(is_path) or first_key in sections
