"""Spares a command the garbage collections among the objects of torch and TorchTitan, a seventh of its start."""

from __future__ import annotations

import atexit
import contextlib
import gc
from collections.abc import Generator

from monarch_titan.runtime import entry_point


@contextlib.contextmanager
def importing_libraries() -> Generator[None]:
    """Collect no garbage in the block, and hide the objects that exist at its end from later collections."""
    # A program that calls cli.main owns its collector. Each call would keep that program's garbage for ever.
    if not (entry_point.ends_with_its_run and gc.isenabled()):
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        # Otherwise a file that a user's module has opened at its import would not be found and flushed at the exit.
        atexit.register(gc.unfreeze)
        gc.enable()
