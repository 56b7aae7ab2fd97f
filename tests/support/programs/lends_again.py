"""Two runs without trainers in one process. Each lends its host 6 times, and attaches Monarch to it."""

import asyncio
import os
import sys
from pathlib import Path

from monarch_titan import upstream
from monarch_titan.config.loader import find
from monarch_titan.launch.launcher import launcher
from monarch_titan.options.overlay import apply
from monarch_titan.options.sections import Monarch


async def lend(monarch, folder):
    (folder / "hosts").mkdir(parents=True)
    async with launcher(monarch, folder, {"files": [], "versions": {}}, print) as run:
        for _ in range(6):
            lent = await run.allocate("replica0")
            yield lent.members[0].port
            await lent.hosts.initialized
            await lent.release(replace=True)


async def main():
    without_checks = Monarch(fork_server=False, require_gpus=False, host_check="none")
    monarch = apply(without_checks, find(None, sys.argv[1:]).value["monarch"], "monarch")
    ports = []
    for name in ("first", "second"):
        async for port in lend(monarch, Path(name).absolute()):
            assert port not in ports, ports
            ports.append(port)


if __name__ == "__main__":
    upstream.set_monarch_environment(forks=True)
    asyncio.run(main())
    os._exit(0)  # Monarch's exit handler would wait for the hosts
