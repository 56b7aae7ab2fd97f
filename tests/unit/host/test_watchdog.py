"""The watchdog kills a process whose event loop stands still, unless its own does too."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time

import pytest

from monarch_titan.host import watchdog
from monarch_titan.host.watchdog import Watchdog

LIMIT = 2.0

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


@pytest.fixture
def watch(monkeypatch):
    """Run a watched process beside a scenario. Return its exit code, and whether the watchdog has killed it."""
    monkeypatch.setattr(watchdog, "FROZEN_SECONDS", LIMIT)

    async def run(folder, then, scenario):
        dog = Watchdog()
        async with dog.watching(folder) as variables:
            command = [sys.executable, "-c", PROCESS.format(then=then)]
            with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE) as process:
                try:
                    await asyncio.to_thread(process.stdout.readline)
                    scenario(process)
                    return await asyncio.to_thread(process.wait, 30), process.pid in dog.killed
                finally:
                    process.kill()

    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        yield lambda then, scenario=lambda _: None: asyncio.run(run(folder, then, scenario))


def test_stuck_event_loop_is_killed(watch):
    assert watch("time.sleep(60)") == (-signal.SIGKILL, True)


def test_suspension_of_the_whole_host_kills_nothing(watch):
    def suspend(process):
        process.send_signal(signal.SIGSTOP)
        time.sleep(LIMIT + 1)  # blocks the watchdog's loop
        process.send_signal(signal.SIGCONT)

    assert watch(f"await asyncio.sleep({LIMIT + 2})", suspend) == (0, False)
