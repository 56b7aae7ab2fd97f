"""References to environment variables in options: ``${oc.env:NAME}`` or ``${oc.env:NAME,default}``."""

from __future__ import annotations

import os
import re

from monarch_titan.errors import ConfigError

DEFAULT = r"(?:\$\{(?:\$\{[^}]*\}|[^}])*+\}|[^}])*+"
"""A variable's default, which may hold two further levels of references."""

REFERENCE = re.compile(rf"\$\{{\s*oc\.env\s*:\s*([^}},\s][^}},]*)(?:,({DEFAULT}))?\}}")

SHELL_OPTIONS = {"monarch.slurm.setup"}
"""Options that hold shell code. Their references are expanded only when the code is submitted."""


def other_reference(text: str) -> str:
    """Return a text's first ``${...}`` that is no environment variable, or an empty string."""
    while REFERENCE.search(text):
        text = REFERENCE.sub(r"\2", text)
    found = re.search(r"\$\{[^}]*\}", text)
    return found[0] if found else ""


def variables_in(text: str) -> list[str]:
    """Return the names of the variables that a text refers to, also in their defaults."""
    return [name for match in REFERENCE.finditer(text) for name in (_name(match), *variables_in(match[2] or ""))]


def _name(reference: re.Match[str]) -> str:
    return reference[1].strip().strip("'\"")


def expand_variables(text: str, where: str) -> str:
    """Replace the references in a text, and leave any other ``${...}``.

    Raises ConfigError for an unset variable; ``where`` is the text's file and line, or else its option.
    """

    def value(match: re.Match[str]) -> str:
        name = _name(match)
        if name in os.environ:
            return os.environ[name]
        if match[2] is None:
            raise ConfigError(f"{where}: ${{oc.env:{name}}}: this environment variable is not set.", option=where)
        # In shell code, the quotes are the shell's, as in export FLAGS=${oc.env:FLAGS,"-O2 -g"}.
        default = match[2].strip() if where in SHELL_OPTIONS else _unquoted(match[2])
        return expand_variables(default, where)

    return REFERENCE.sub(value, text)


def without_quoted_defaults(text: str) -> str:
    """Remove the quotes around each variable's default."""

    def reference(match: re.Match[str]) -> str:
        if match[2] is None:
            return match[0]
        return f"${{oc.env:{match[1]},{without_quoted_defaults(_unquoted(match[2]))}}}"

    return REFERENCE.sub(reference, text)


def _unquoted(default: str) -> str:
    return re.sub(r"""\A(['"])(.*)\1\Z""", r"\2", default.strip())


def as_shell_variables(text: str) -> str:
    """Replace the references by a shell's, which hides their values."""

    def variable(match: re.Match[str]) -> str:
        default = "" if match[2] is None else f"-{as_shell_variables(match[2])}"
        return f"${{{match[1].strip()}{default}}}"

    return REFERENCE.sub(variable, text)
