"""The contract of all schedulers, which the tests of each one check against the real thing.

``python -m tests.support.clusters.contract SITE`` is a controller without trainers: a real launcher with real agents.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from monarch_titan import upstream
from monarch_titan.config.loader import find
from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import HostsLent
from monarch_titan.launch.agents import job_queue
from monarch_titan.launch.contracts import JobEnded
from monarch_titan.launch.launcher import launcher
from monarch_titan.options.overlay import apply
from monarch_titan.options.sections import Monarch
from tests.support.runs.harness import TrainingRun

VARIABLE = "MONARCH_TEST_VARIABLE"
"""A site sets it to ``set`` on its hosts, in the way that its page names."""

TCP_LISTEN = "0A"
"""The state of a listening socket in /proc/net/tcp."""


@dataclasses.dataclass(kw_only=True)
class Site:
    """A scheduler with its cluster. The commands are for a shell beside the controller."""

    options: tuple[str, ...]
    preempt: str = "kill -TERM $AGENT"
    """Takes hosts away as the cluster would. $JOB is their job's id, and $AGENT the process of the last one."""
    jobs: str = "true"
    """Prints whatever the run still has in the cluster."""
    hosts: int = 1
    names: tuple[str, ...] = ()
    """The cluster's names for its hosts, if it can exclude one."""
    seconds: int = 300


def check_contract(folder: Path, site: Site, *prefix: str, **run_options) -> None:
    """Check all points, with ``folder`` as the controller's working directory, and ``prefix`` before its command."""
    command = *prefix, sys.executable, "-m", __name__, json.dumps(dataclasses.asdict(site))
    with TrainingRun(folder, command=command, warm=False, **run_options) as run:
        code, logs = run.finish(site.seconds), (run.folder / "hosts").glob("*.log")
        assert code == 0, "\n".join([run.terminal(), *(each.read_text()[-2000:] for each in logs)])
        assert run.left_over(60) == []


def agents_of(folder: Path) -> list[psutil.Process]:
    """Return the agents of a run. Those in pods are processes of this machine too."""
    start = [*job_queue.AGENT[1:], str(folder)]
    return [each for each in psutil.process_iter(["cmdline"]) if (each.info["cmdline"] or [])[1:4] == start]


async def _shell(command: str, **variables: str) -> str:
    options = {"shell": True, "text": True, "timeout": 120, "env": os.environ | variables}
    return await asyncio.to_thread(subprocess.check_output, command, **options)


def _started_worker(agent: psutil.Process) -> psutil.Process:
    """Return the worker of an agent whose host is lent."""
    (worker,) = (each for each in agent.children() if "monarch_titan.host.monarch_worker" in each.cmdline())
    assert _listens(worker)
    return worker


def _listens(worker: psutil.Process) -> bool:
    """Return whether the worker's port is open in its network namespace, which psutil does not see."""
    port = int(worker.cmdline()[-2].rpartition(":")[2])
    sockets = "".join(table.read_text() for table in Path(f"/proc/{worker.pid}/net").glob("tcp*"))
    return re.search(rf":{port:04X} \w+:0000 {TCP_LISTEN} ", sockets) is not None


def _check_host(worker: psutil.Process, log: Path) -> None:
    assert os.path.samefile(f"/proc/{worker.pid}/cwd", "."), "the working directory"
    assert worker.environ().get(VARIABLE) == "set", "the environment"
    assert all(log.samefile(f"/proc/{worker.pid}/fd/{number}") for number in (1, 2)), "the log"


async def _check_sigterm(site: Site, hosts, job: str, agent: psutil.Process) -> None:
    hosts.stay_after_sigterm(stay=True)
    await asyncio.sleep(0.5)  # an agent confirms no order
    await _shell(site.preempt, JOB=job, AGENT=str(agent.pid))
    await asyncio.wait_for(hosts.stopping(), 25)
    with pytest.raises(TimeoutError):  # it stays for a checkpoint
        await asyncio.wait_for(hosts.lost(), 2)
    hosts.stay_after_sigterm(stay=False)
    assert (await hosts.lost()).endswith("the job was stopped")


async def _allocate(run, owner: str):
    try:
        return await run.allocate(owner)
    except JobEnded as ended:
        # Monarch's worker listens a moment before it can deliver. A message that arrives in between ends the job, and
        # a controller then asks for another.
        if "ttl expired" not in str(ended):
            raise
    return await run.allocate(owner)


async def _check_reason(run, folder: Path) -> None:
    with pytest.MonkeyPatch.context() as patch, pytest.raises((JobEnded, LaunchError)) as ended:
        patch.setattr(job_queue, "AGENT", [sys.executable, "-m", "absent"])
        await _allocate(run, "replica2")
    message, _, log = str(ended.value).partition(", log: ")
    assert "No module named absent" in message + ((folder / log).read_text() if log else ""), ended.value


async def _check_nothing_left(site: Site, folder: Path) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(90):
            while left := await _shell(site.jobs) or agents_of(folder):
                await asyncio.sleep(0.5)
    assert not left, left


async def _control(site: Site, folder: Path) -> None:
    options = (*site.options, f"monarch.hosts_per_replica={site.hosts}", "monarch.host_check=none")
    monarch = apply(Monarch(fork_server=False, require_gpus=False), find(None, options).value["monarch"], "monarch")
    lent: list[HostsLent] = []

    def log(event):
        print(event, flush=True)
        lent.extend([event] * isinstance(event, HostsLent))

    async with launcher(monarch, folder, {"files": [], "versions": {}}, log) as run:
        run.table.suspect(excluded := list(site.names[: -site.hosts]), "a test")
        hosts = await _allocate(run, "replica0")
        assert not excluded or set(lent[0].hosts) <= set(site.names[-site.hosts :]), "excluded hosts"
        agents = agents_of(folder)
        assert len(agents) == site.hosts
        for agent in agents:
            _check_host(_started_worker(agent), folder / "hosts/replica0.log")
        await _check_sigterm(site, hosts, lent[0].number, agents[-1])
        await hosts.release()
        await _check_nothing_left(site, folder)
        await _check_reason(run, folder)
        await _allocate(run, "replica1")  # it still runs at the end
    assert "stays for a checkpoint" in (folder / "hosts/replica0.log").read_text()
    await _check_nothing_left(site, folder)


if __name__ == "__main__":
    upstream.set_monarch_environment(forks=True)
    Path("run/hosts").mkdir(parents=True)
    asyncio.run(_control(Site(**json.loads(sys.argv[1])), Path("run").absolute()))
    os._exit(0)  # Monarch's exit handler would wait for the hosts
