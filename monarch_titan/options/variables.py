"""References to environment variables in options: ``${oc.env:NAME}`` or ``${oc.env:NAME,default}``."""

from __future__ import annotations

import os
import re

from monarch_titan.errors import ConfigError

REFERENCE = re.compile(r"\$\{\s*oc\.env\s*:\s*([^},\s][^},]*)(?:,([^}]*))?\}")

OTHER_REFERENCE = re.compile(r"\$\{[^}]*\}")
"""Any reference, such as one to an option, in a text whose ``REFERENCE`` matches are removed."""

SHELL_OPTIONS = {"monarch.slurm.setup"}
"""Options that hold shell code. Their references are expanded only when the code is submitted."""


def expand_variables(text: str, where: str) -> str:
    """Replace the references in a text, and leave any other ``${...}``.

    Raises ConfigError for an unset variable; ``where`` is the text's file and line, or else its option.
    """

    def value(match: re.Match[str]) -> str:
        name = match[1].strip()
        default = match[2] and match[2].strip()
        if (found := os.environ.get(name, default)) is None:
            raise ConfigError(f"{where}: ${{oc.env:{name}}}: this environment variable is not set.", option=where)
        return found

    return REFERENCE.sub(value, text)


def as_shell_variables(text: str) -> str:
    """Replace the references by a shell's, which hides their values."""
    return REFERENCE.sub(lambda match: f"${{{match[1].strip()}{'' if match[2] is None else '-' + match[2]}}}", text)
