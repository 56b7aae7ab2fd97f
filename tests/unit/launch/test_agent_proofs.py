"""A host agent and the controller prove the run's secret to each other, and neither sends it."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import subprocess
import sys

import pytest

from monarch_titan.control.folder.requests import lock_folder
from monarch_titan.host import host_agent
from monarch_titan.launch.agents.agent_connection import (
    AgentConnection,
    ConnectionLost,
    ControllerEndpoint,
    NotOurController,
)

SECRET = "the-secret-of-the-run"


@contextlib.asynccontextmanager
async def listening(handle):
    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server, asyncio.timeout(60):
        yield ControllerEndpoint(address="127.0.0.1", port=server.sockets[0].getsockname()[1], token=SECRET)


@contextlib.asynccontextmanager
async def controller(token=SECRET):
    """Yield the endpoint that agents have, and a queue of what the controller has admitted."""
    admitted = asyncio.Queue()

    async def handle(reader, writer):
        with contextlib.closing(AgentConnection(reader, writer)) as connection:
            try:
                admitted.put_nowait(await dataclasses.replace(endpoint, token=token).admit(connection))
            except ConnectionLost:
                admitted.put_nowait(None)

    async with listening(handle) as endpoint:
        yield endpoint, admitted


def test_both_ends_know_the_secret():
    async def run():
        async with controller() as (endpoint, admitted):
            with contextlib.closing(await endpoint.connect()) as connection:
                connection.send(job="replica0")
                return await admitted.get()

    assert asyncio.run(run()) == {"job": "replica0"}


def test_client_is_refused_without_the_secret():
    async def run():
        async with controller() as (endpoint, admitted):
            with contextlib.closing(
                AgentConnection(*await asyncio.open_connection("127.0.0.1", endpoint.port))
            ) as ours:
                ours.send(challenge="1")
                ours.send(proof=(await ours.receive())["proof"])  # the controller's own
                ours.send(job="replica0")
                return await admitted.get()

    assert asyncio.run(run()) is None


def test_agent_takes_a_message_that_names_every_port():
    async def run():
        async def handle(reader, writer):
            with contextlib.closing(AgentConnection(reader, writer)) as connection:
                await endpoint.admit(connection)
                connection.send(used_ports=list(range(1 << 16)))

        async with listening(handle) as endpoint:
            with contextlib.closing(await endpoint.connect()) as connection:
                connection.send(job="replica0")
                return await connection.receive()

    assert len(asyncio.run(run())["used_ports"]) == 1 << 16


def test_agent_refuses_a_controller_with_another_secret():
    async def run():
        async with controller("another") as (endpoint, admitted):
            with pytest.raises(NotOurController):
                await endpoint.connect()
            assert await admitted.get() is None

    asyncio.run(run())


def test_program_at_an_earlier_port_learns_nothing_and_cannot_pass_proofs_on():
    heard = bytearray()

    async def run():
        async with controller() as (real, _):

            async def copy(reader, writer):
                while data := await reader.read(4096):
                    heard.extend(data)
                    writer.write(data)
                writer.close()

            async def relay(reader, writer):
                from_real, to_real = await asyncio.open_connection("127.0.0.1", real.port)
                await asyncio.gather(copy(reader, to_real), copy(from_real, writer))

            async with listening(relay) as earlier:
                with pytest.raises(NotOurController):
                    await earlier.connect()

    asyncio.run(run())
    assert b"proof" in heard and SECRET.encode() not in heard


def test_agent_of_a_job_leaves_if_the_run_ended_before_it_connected(tmp_path, monkeypatch):
    monkeypatch.setattr(host_agent, "RUN_OVER_SECONDS", 0.1)
    assert asyncio.run(asyncio.wait_for(host_agent._serve_until(asyncio.Event(), tmp_path, "replica0-1"), 60)) == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_colleague_who_can_only_read_sees_that_a_run_is_alive(tmp_path):
    code = "import os, pathlib, monarch_titan.control.folder.requests as r; "
    code += "os.setuid(65534); print(r.is_running(pathlib.Path()))"
    tmp_path.chmod(0o755)
    with lock_folder(tmp_path):
        assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, timeout=60) == b"True\n"
