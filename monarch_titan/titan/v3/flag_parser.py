"""Lets the records of a configuration outlast TorchTitan's parser of flags."""

from __future__ import annotations

import functools
from typing import Any

from torchtitan.config.manager import tyro

from monarch_titan.options.given import lookup
from monarch_titan.options.records import WATCHED, OptionOrigins, StartFacts
from monarch_titan.options.sections import Monarch
from monarch_titan.runtime.assignments import assigned, watch


@functools.cache
def keep_records_in_parser() -> None:
    """Wrap ``tyro.cli``, so that the sections which it builds still know the options that a program has assigned."""
    parse = tyro.cli
    for record in (OptionOrigins, StartFacts):
        tyro.conf.configure(tyro.conf.Suppress)(record)

    @functools.wraps(parse)
    def cli(*arguments: Any, **options: Any) -> Any:
        default = options.get("default")
        if not isinstance(getattr(default, "monarch", None), Monarch):
            return parse(*arguments, **options)
        parsed = parse(*arguments, **options)
        for table in WATCHED:  # tyro builds new sections
            names = assigned(lookup(default, table))
            if names is not None and (section := lookup(parsed, table)) is not None:
                watch(section, names)
        return parsed

    tyro.cli = cli
