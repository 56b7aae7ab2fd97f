"""A process outlasts the SIGTERM of all processes, and passes nothing on to the programs that it starts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from monarch_titan.runtime import sigterm

PREFIX = """
import os, signal, subprocess, sys, time
from monarch_titan.runtime import sigterm
sigterm.SIGTERM_SPREAD_SECONDS = {spread}
sigterm.defer_to_owner()
"""


@pytest.fixture(autouse=True)
def owner(tmp_path):
    with sigterm.owning(str(tmp_path)):
        yield
    assert sigterm.ANNOUNCEMENT not in os.environ and not list(tmp_path.iterdir())


def start(code: str, spread: float = 30) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-c", PREFIX.format(spread=spread) + code]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def test_process_dies_of_a_signal_that_only_it_gets():
    with start("signal.raise_signal(signal.SIGTERM)", spread=0.2) as process:
        assert process.wait(30) == -signal.SIGTERM


@pytest.mark.parametrize("owner_first", [True, False])
def test_process_outlasts_a_signal_that_its_owner_gets_too(owner_first):
    with start("print(flush=True); sys.stdin.read()") as process:
        process.stdout.readline()
        steps = [sigterm.announce, process.terminate]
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
    sigterm.announce()
    with start(f"{child}; print(code)") as process:
        assert int(process.communicate(timeout=30)[0]) == -signal.SIGTERM
