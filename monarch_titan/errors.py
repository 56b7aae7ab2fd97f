"""The exceptions that users see, and the parts that their one-line messages share."""

import difflib
from collections.abc import Iterable


class ConfigError(ValueError):
    """The configuration cannot be run. The message names the option, the rule and the value."""


class RunFailed(RuntimeError):
    """The run cannot continue or did not succeed. The message gives the reason."""


def one_line(error: BaseException) -> str:
    """Return the type of an exception and the first line of its message."""
    lines = str(error).strip().splitlines()
    return f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__


def did_you_mean(name: str, names: Iterable[str], otherwise: str = "", *, cutoff: float = 0.6) -> str:
    """Return the end of a message about a wrong name: the nearest of ``names``, else ``otherwise``, else all names."""
    names = list(names)
    if nearest := difflib.get_close_matches(name, names, n=1, cutoff=cutoff):
        return f"did you mean {nearest[0]}?"
    return otherwise or f"there are: {', '.join(names) or 'none'}."
