"""Start the fork server of a local run before its configuration is built, so that both processes import at once."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Generator, Sequence
from pathlib import Path

from monarch_titan import upstream
from monarch_titan.host.forkserver import PRELOADED, ForkServer
from monarch_titan.options.given import SourcedValue, leaves
from monarch_titan.runtime import stop_signals

logger = logging.getLogger(__name__)

MAY_CHANGE = ("TORCHINDUCTOR_CACHE_DIR", "HYPERACTOR_")
"""Beginnings of the variables that are no reason to start a server again. Torch sets the first when it is imported, and
only the forks import Monarch."""

_waiting: list[tuple[ForkServer, dict[str, str]]] = []
"""The server that no run has taken yet, with its environment."""


def early_server_for(given: SourcedValue) -> contextlib.AbstractContextManager[None]:
    """Return ``early_server()``, unless a user's options show that the run would not use it."""
    values = {key: item.value for key, item in leaves(given)}
    used = values.get("monarch.scheduler", "local") == "local" and values.get("monarch.fork_server") is not False
    return early_server() if used else contextlib.nullcontext()


@contextlib.contextmanager
def early_server() -> Generator[None]:
    """Start a server for ``take_server``, with the environment of a local run. It does not outlive the block."""
    log = Path(upstream.socket_folder(), "forkserver.log")
    server = ForkServer(PRELOADED, log)
    before = dict(os.environ)
    try:
        upstream.set_monarch_environment(forks=True)
        with stop_signals.owning(upstream.socket_folder()):
            server.start()
            _waiting.append((server, dict(os.environ)))
    finally:
        os.environ.clear()
        os.environ.update(before)
    try:
        yield
    finally:
        _waiting.clear()
        server.stop()
        log.unlink(missing_ok=True)  # otherwise this process's next run would log the leftover output


def discard_server() -> None:
    """Stop the early server, if there is one."""
    while _waiting:
        _waiting.pop()[0].stop()


def take_server(modules: Sequence[str], log: Path) -> ForkServer:
    """Return a started server: the early one, unless a new one would have other modules or variables.

    A user's configuration function may have set a variable that a library reads at import.
    """
    if _waiting and _waiting[0][0].modules == tuple(modules):
        server, environment = _waiting[0]
        changed = {name for name, _ in environment.items() ^ os.environ.items() if not name.startswith(MAY_CHANGE)}
        if not changed:
            _waiting.clear()
            server.move_log(log)
            return server
        logger.warning("the fork server starts again, because these variables changed: %s", ", ".join(sorted(changed)))
    discard_server()
    server = ForkServer(modules, log)
    server.start()
    return server
