"""Old option names on TorchTitan's own command line."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from typing import Any

from torchtitan.config.manager import tyro

from monarch_titan.options.sections import Monarch
from monarch_titan.released import meant_value, new_path, new_value


@functools.cache
def accept_old_flags() -> None:
    """Wrap ``tyro.cli`` so that it translates old names, for configurations with a ``monarch`` section only.

    TorchTitan copies ``sys.argv`` before it imports ``--module``, and tyro's own aliases would show in ``--help``.
    """
    parse = tyro.cli

    @functools.wraps(parse)
    def cli(*arguments: Any, **options: Any) -> Any:
        if options.get("args") and isinstance(getattr(options.get("default"), "monarch", None), Monarch):
            options["args"] = list(_translated(options["args"]))
        return parse(*arguments, **options)

    tyro.cli = cli


def _translated(arguments: Iterable[str]) -> Iterator[str]:
    path = ""
    for argument in arguments:
        if not argument.startswith("--"):
            yield str(meant_value(path, new_value(path, argument)))
            continue
        flag, equals, value = argument.partition("=")
        name = flag[2:].replace("-", "_")
        path = name.replace(".no_", ".")
        if new_path(path) != path:
            section, _, key = new_path(path).rpartition(".")
            flag = f"--{section}.{'' if name == path else 'no-'}{key}".replace("_", "-")
        yield flag + equals + str(meant_value(path, new_value(path, value)))
