"""What a host tells of the processes that run there."""

import asyncio
import contextlib

import pytest

from monarch_titan.launch import agent_connection
from monarch_titan.launch.agent_connection import Host


class AgentConnection:
    """Takes what the controller says."""

    def __init__(self):
        self.said = []

    def say(self, **message):
        self.said.append(message)


def with_host(scenario):
    async def run():
        host = Host(name="n1", line=AgentConnection(), devices=[], address="10.0.0.1", port=1, start=[])
        return await scenario(host)

    return asyncio.run(run())


def test_how_a_process_ended_is_known_after_nobody_waited_for_it_any_more():
    async def scenario(host):
        watching = asyncio.ensure_future(asyncio.shield(host.end_of(7)))
        await asyncio.sleep(0)
        watching.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await watching
        host.note_end(pid=7, code=-9)
        assert host.line.said == [{"watch": 7}]
        return await host.exit_code(7)

    assert with_host(scenario) == -9


def test_a_process_that_gets_the_id_of_a_dead_one_has_its_own_end():
    async def scenario(host):
        host.end_of(7)
        host.note_end(pid=7, code=-9)
        assert await host.exit_code(7) == -9
        asking = asyncio.ensure_future(host.exit_code(7))
        await asyncio.sleep(0)
        host.note_end(pid=7, code=3)
        return await asking

    assert with_host(scenario) == 3


@pytest.mark.parametrize("told", [None, 8])
def test_a_host_that_does_not_say_how_it_ended_is_not_waited_for(monkeypatch, told):
    monkeypatch.setattr(agent_connection, "ANSWER_SECONDS", 0.01)

    async def scenario(host):
        if told is not None:
            host.note_end(pid=told, code=0)  # of which nobody has asked
        return await host.exit_code(7)

    assert with_host(scenario) is None
