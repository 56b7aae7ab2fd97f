"""A process outlasts a signal to all processes, and passes nothing on to the programs that it starts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from monarch_titan.runtime import stop_signals

EACH = pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1])

PREFIX = """
import os, signal, subprocess, sys, time
from monarch_titan.runtime import stop_signals
stop_signals.SIGTERM_SPREAD_SECONDS = {spread}
stop_signals.defer_to_owner()
"""


@pytest.fixture(autouse=True)
def owner(tmp_path, default_signals):
    with stop_signals.owning(str(tmp_path)):
        yield
    assert stop_signals.ANNOUNCEMENT not in os.environ and not list(tmp_path.iterdir())


def start(code: str, spread: float = 30) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-c", PREFIX.format(spread=spread) + code]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


@EACH
def test_process_dies_of_a_signal_that_only_it_gets(number):
    with start(f"signal.raise_signal({number:d})", spread=0.2) as process:
        assert process.wait(30) == -number


@pytest.mark.parametrize("owner_first", [True, False])
@EACH
def test_process_outlasts_a_signal_that_its_owner_gets_too(number, owner_first):
    with start("print(flush=True); sys.stdin.read()") as process:
        process.stdout.readline()
        steps = [stop_signals.announce, lambda: process.send_signal(number)]
        for step in steps if owner_first else reversed(steps):
            step()
        process.communicate(timeout=30)
        assert process.returncode == 0


@pytest.mark.parametrize(
    "child",
    [
        "code = subprocess.call(['sh', '-c', 'kill $$; sleep 1'])",
        "os.fork() or os._exit(signal.raise_signal(15) or 0); code = os.waitstatus_to_exitcode(os.wait()[1])",
    ],
    ids=["program", "fork"],
)
def test_children_die_of_the_signal_as_usual(child):
    stop_signals.announce()
    with start(f"{child}; print(code)") as process:
        assert int(process.communicate(timeout=30)[0]) == -signal.SIGTERM
