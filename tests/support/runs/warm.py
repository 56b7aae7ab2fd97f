"""Commands that start warm: forks of one process that has imported TorchTitan, in the place of ``python -m MODULE``.

A run imports TorchTitan twice, in the controller and in the fork server: 15 s on two cores, and always the same. The
project's own fork server spares tests that, with ``warm_main.py`` in the place of Monarch's main. A warm run forks its
fork server from the same process, and that forks the trainers as it does everywhere.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Generator, Mapping, Sequence
from pathlib import Path

import pytest

from monarch_titan import upstream
from monarch_titan.host.forkserver import ForkServer
from tests.support import ROOT
from tests.support.runs import machine

PATH = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
"""Of all runs: this clone, then the packages that ``make test-newest`` tries."""
CLIENT = Path(__file__).with_name("warm_client.py")
NAMESPACE = "MONARCH_TITAN_TEST_NAMESPACE"
"""Variable with the name of the network namespace in which a warm command runs, empty for that of the tests."""
FROZEN_SECONDS = "MONARCH_TITAN_TEST_FROZEN_SECONDS"
"""Variable with a lower limit for the watchdogs of a warm run."""
RESIZE_SECONDS = "MONARCH_TITAN_TEST_RESIZE_SECONDS"
"""Variable with the time after which a warm run changes to a size that trains more."""

_server: ForkServer | None = None


def start() -> None:
    """Start the process and return when it has imported everything."""
    global _server  # noqa: PLW0603 (one for all tests)
    _server = _started({})


def _started(environment: Mapping[str, str]) -> ForkServer:
    server, before = ForkServer(["tests.support.runs.warm_main"]), dict(os.environ)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"PYTHONPATH": PATH, **machine.variables(), **environment}.items():
            patch.setenv(name, value)
        upstream.set_monarch_environment()  # which says how TorchFT logs, and is read at its import
        umask = os.umask(machine.UMASK)
        server.start()
        os.umask(umask)
    os.environ.clear()
    os.environ.update(before)  # a run sets its own
    asyncio.run(server.ready())
    return server


@contextlib.contextmanager
def another(environment: Mapping[str, str]) -> Generator[None]:
    """Have commands start from a process that has imported everything with these variables."""
    global _server  # noqa: PLW0603
    before, _server = _server, _started(environment)
    try:
        yield
    finally:
        _server.stop()
        _server = before


def stop() -> None:
    """End the process and all that it has forked."""
    if _server is not None:
        _server.stop()


def warmed(command: Sequence[str]) -> Sequence[str]:
    """The same command as a fork of the warm process, if there is one and the command runs a Python module."""
    if _server is None or tuple(command[:2]) != (sys.executable, "-m"):
        return command
    return [sys.executable, "-I", "-S", str(CLIENT), _server.client_command[-1], *command[2:]]
