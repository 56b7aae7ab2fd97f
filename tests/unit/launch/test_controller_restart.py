"""A restarted controller keeps the previous hosts and collects the events that it missed."""

import asyncio
import contextlib
import os
import shutil
import subprocess
from unittest import mock

from monarch_titan.control.events import ReplicaBehind, to_json
from monarch_titan.control.folder.event_backlog import EventBacklog, merge_backlogs
from monarch_titan.host import host_agent
from monarch_titan.host.forkserver import MODULE_VARIABLE
from monarch_titan.launch.agents import leases


def test_idle_host_waits_for_as_long_as_a_controller_verifies_checkpoints(tmp_path, monkeypatch):
    (tmp_path / "hosts").mkdir()
    monkeypatch.setattr(leases, "LEASE_RENEWAL_SECONDS", 0.01)
    monkeypatch.setattr(host_agent, "CONTROLLER_WAIT_SECONDS", 0)
    attempts = []

    async def scenario():
        verifying = True

        async def connect(folder):
            before = leases.starting_stamp(folder)
            while verifying and leases.starting_stamp(folder) == before:
                await asyncio.sleep(0.01)
            attempts.append(verifying)

        monkeypatch.setattr(host_agent, "_connect", connect)
        with leases.keeping_hosts(tmp_path):
            agent = asyncio.create_task(host_agent.serve(tmp_path, "replica0"))
            while len(attempts) < 3 and not agent.done():
                await asyncio.sleep(0.05)
            assert not agent.done()
            verifying = False
        return await agent

    assert asyncio.run(asyncio.wait_for(scenario(), 60)) == 1


def test_missed_events_are_appended_once_and_in_order(tmp_path):
    (tmp_path / "hosts").mkdir()
    events = [ReplicaBehind(replica=second % 2, time=100.0 + second) for second in range(6)]
    lines, log = [to_json(event) for event in events], tmp_path / "events.jsonl"
    log.write_text(f"{lines[0]}\n{lines[1]}\n{lines[2][:9]}")
    for replica in range(2):
        backlog = EventBacklog(tmp_path, seconds=10)
        for event in (ReplicaBehind(replica=replica, time=1.0), *events[replica::2]):
            backlog.add(event)
        backlog.write()
    with next(tmp_path.glob("hosts/*")).open("a") as file:
        file.write('{"time": 10')
    merge_backlogs(tmp_path)
    assert log.read_text().splitlines() == [*lines[:2], lines[2][:9], *lines[2:]]
    assert not list(tmp_path.glob("hosts/*"))


def test_host_imports_from_the_directory_of_its_newest_controller(tmp_path, monkeypatch):
    for name in ("hosts", "job", "first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "mine.py").write_text(f"print({name!r}, flush=True)")
    monkeypatch.chdir(tmp_path / "job")

    async def imported(agent, directory):
        agent._enter(str(tmp_path / directory))
        options = {"preload": False, "single_rank": True, "tls": {}, "kernels": []}
        environment, start = await agent._prepare("127.0.0.1", **options)
        return subprocess.check_output(
            start, env=environment | {MODULE_VARIABLE: "mine"}, text=True, timeout=60
        ).strip()

    async def scenario():
        with contextlib.closing(host_agent.HostAgent(tmp_path, "replica0", asyncio.Event())) as agent:
            found = [await imported(agent, each) for each in ("first", "job", "second", "absent", "first")]
            shutil.rmtree(tmp_path / "first")
            return [*found, await imported(agent, "second")]

    with mock.patch.dict(os.environ):
        assert asyncio.run(scenario()) == ["first", "job", "second", "job", "first", "second"]
