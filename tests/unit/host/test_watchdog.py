"""The watchdog kills a process whose event loop stands still, unless its own does too."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time

import pytest

LIMIT = 2.0

HOST = f"""
import os, subprocess, sys
from monarch_titan.host import services, watchdog

watchdog.FROZEN_SECONDS = {LIMIT}
server = services.HostServer(os.environ["XDG_RUNTIME_DIR"], services.SnapshotStore(shared=False))
process = subprocess.Popen([sys.executable, "-c", sys.argv[1]])
print(process.wait(), process.pid in server.watchdog.killed)
"""

PROCESS = """
import asyncio, time
from monarch_titan.host.watchdog import send_heartbeats

async def main():
    heartbeats = asyncio.create_task(send_heartbeats())
    await asyncio.sleep(0.2)
    print(flush=True)
    {then}

asyncio.run(main())
"""


def watch(then, scenario=lambda _: None):
    """Run a watched process beside a scenario. Return its exit code, and whether the watchdog has killed it."""
    command = [sys.executable, "-c", HOST, PROCESS.format(then=then)]
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        environment = os.environ | {"XDG_RUNTIME_DIR": folder}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, start_new_session=True) as host:
            try:
                host.stdout.readline()
                scenario(host.pid)
                code, killed = host.communicate(timeout=30)[0].split()
                return int(code), killed == b"True"
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(host.pid, signal.SIGKILL)


@pytest.mark.slow
def test_stuck_event_loop_is_killed():
    assert watch("time.sleep(60)") == (-signal.SIGKILL, True)


@pytest.mark.slow
def test_suspension_of_the_whole_host_kills_nothing():
    def suspend(group):
        os.killpg(group, signal.SIGSTOP)
        time.sleep(LIMIT + 1)
        os.killpg(group, signal.SIGCONT)

    assert watch(f"await asyncio.sleep({LIMIT + 2})", suspend) == (0, False)
