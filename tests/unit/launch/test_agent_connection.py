"""Exit codes that a host agent reports, and the format of hosts.json."""

import asyncio
import contextlib
import json

import pytest

from monarch_titan.launch.agents import ready_host
from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from monarch_titan.launch.agents.ready_host import ReadyHost


class AgentConnection:
    """Records the messages of the controller."""

    def __init__(self):
        self.sent = []

    def send(self, **message):
        self.sent.append(message)


def with_host(scenario):
    async def run():
        unused = {"hostname": "", "devices": [], "address": "", "port": 0, "start": [], "probe": None}
        host = ReadyHost(name="n1", connection=AgentConnection(), **unused)
        return await scenario(host)

    return asyncio.run(run())


def test_how_a_process_ended_is_known_after_nobody_waited_for_it_any_more():
    async def scenario(host):
        watching = asyncio.ensure_future(asyncio.shield(host.watch(7)))
        await asyncio.sleep(0)
        watching.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await watching
        host.record_exit(pid=7, code=-9)
        assert host.connection.sent == [{"watch": 7}]
        return await host.exit_code(7)

    assert with_host(scenario) == -9


def test_a_process_that_gets_the_id_of_a_dead_one_has_its_own_end():
    async def scenario(host):
        host.watch(7)
        host.record_exit(pid=7, code=-9)
        assert await host.exit_code(7) == -9
        asking = asyncio.ensure_future(host.exit_code(7))
        await asyncio.sleep(0)
        host.record_exit(pid=7, code=3)
        return await asking

    assert with_host(scenario) == 3


@pytest.mark.parametrize("reported", [None, 8])
def test_a_host_that_does_not_say_how_it_ended_is_not_waited_for(monkeypatch, reported):
    monkeypatch.setattr(ready_host, "EXIT_CODE_SECONDS", 0.01)

    async def scenario(host):
        if reported is not None:
            host.record_exit(pid=reported, code=0)  # a process that is not watched
        return await host.exit_code(7)

    assert with_host(scenario) is None


def test_hosts_json_keeps_its_released_keys(tmp_path):
    released = {"address": "10.0.0.1", "port": 7, "word": "secret", "jobs": {"replica0": "42"}}
    file = tmp_path / "hosts.json"
    file.write_text(json.dumps(released))
    endpoint = ControllerEndpoint.read(tmp_path)
    assert endpoint.token == "secret"
    file.unlink()
    endpoint.write(tmp_path)
    assert json.loads(file.read_text()) == released


@pytest.mark.parametrize("text", ["", "{}", "[]", "null"])
def test_corrupt_hosts_json_is_ignored(tmp_path, text):
    (tmp_path / "hosts.json").write_text(text)
    assert ControllerEndpoint.read(tmp_path) is None
