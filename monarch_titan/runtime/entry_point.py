"""The hand-over from TorchTitan's entry point to a whole run.

TorchTitan's ``main`` only calls ``config.build().train()``. A trainer's configuration lies below the code that starts a
run or resolves its options, so the package registers that code here when it is imported.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from typing import Any

ends_with_its_run = False
"""Whether this process exits after its run. The entry points set it; a program that calls ``train`` goes on."""

_builders: list[Callable[[Any], Any]] = []
_resolvers: list[Callable[[Any], Any]] = []


def register(build: Callable[[Any], Any]) -> None:
    """Name the function that turns a configuration into a run with a trainer's interface."""
    _builders.append(build)


def build_run(config: Any) -> Any:
    """Return the whole run of a configuration."""
    return _builders[-1](config)


def register_resolver(resolve: Callable[[Any], Any]) -> None:
    """Name the function behind ``resolve_for_torchrun``."""
    _resolvers.append(resolve)


def resolve_for_torchrun(config: Any) -> Any:
    """Return a copy of a configuration with its defaults filled in, for a rank without a controller."""
    return _resolvers[-1](config)


def is_rank() -> bool:
    """Return whether this process is one rank: of torchrun, or of TorchTitan's debugging without communication."""
    return "RANK" in os.environ or {"LOCAL_RANK", "NGPU"} <= os.environ.keys()


def quiet_entry_point() -> None:
    """Keep the libraries' log lines out of the live view of ``python -m torchtitan.train``. The ranks log them."""

    def is_shown(record: logging.LogRecord) -> bool:
        library = os.path.dirname(record.pathname).rpartition("-packages/")[2].partition("/")[0]
        is_titan = record.pathname.startswith(os.path.dirname(main.origin) + os.sep)
        return record.levelno >= logging.ERROR or not (is_titan or library in ("torch", "torchao"))

    main: Any = getattr(sys.modules.get("__main__"), "__spec__", None)
    if main is not None and main.name == "torchtitan.train" and not is_rank():
        for handler in (*logging.getLogger().handlers, *logging.getLogger("torchtitan").handlers):
            handler.addFilter(is_shown)
