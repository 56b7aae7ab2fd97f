"""Placement of the lighthouse on hosts, and the relay that leads to it."""

import asyncio

import pytest

from monarch_titan.replica.lighthouse_hosts import HostedLighthouse
from monarch_titan.replica.relay import TcpRelay
from monarch_titan.runtime.tasks import cancel


class Hosts:
    """An allocation that doubles as the lighthouse process on it."""

    def __init__(self, address):
        self.address, self.gone, self.ports = address, asyncio.Event(), set()
        self.lost, self.run, self.shut_out = self.gone.wait, asyncio.Event().wait, self.ports.remove

    async def launch(self):
        if self.address == "broken":
            raise OSError
        return self

    async def admit(self):
        self.ports.add(7)
        return 7

    async def stop(self):
        self.ports.clear()


def test_replica_follows_the_lighthouse_until_it_is_shut_out():
    async def scenario():
        lighthouse, routes = HostedLighthouse("login"), asyncio.Queue()
        serving = asyncio.create_task(lighthouse.serve(lambda *route: routes.put(route)))
        lighthouse.offer(login := Hosts("login"))
        await lighthouse.start(0, Hosts.launch)
        assert await routes.get() == (0, ("login", 7))

        lighthouse.offer(node := Hosts("node"))
        lighthouse.offer(broken := Hosts("broken"))
        assert await lighthouse.run() is None  # it leaves the controller's host
        await lighthouse.stop()
        with pytest.raises(OSError):
            await lighthouse.start(1, Hosts.launch)
        await lighthouse.start(2, Hosts.launch)
        assert await routes.get() == (2, ("node", 7))

        broken.gone.set()
        node.gone.set()
        assert await lighthouse.run() is None
        await lighthouse.stop()
        await lighthouse.start(3, Hosts.launch)
        assert await routes.get() == (3, ("login", 7)) and login.ports
        await cancel(serving)
        assert not login.ports

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_relay_waits_for_a_target_and_drops_connections_when_it_changes():
    async def echo(reader, writer):
        while line := await reader.readline():
            writer.write(line)
        writer.close()

    async def scenario():
        relay, server = TcpRelay(), await asyncio.start_server(echo, "127.0.0.1", 0)
        port = await relay.listen("127.0.0.1")
        for drop in (lambda: relay.route(None), relay.close):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"quorum\n")
            await asyncio.sleep(0.05)
            relay.route(server.sockets[0].getsockname())
            assert await reader.readline() == b"quorum\n"
            drop()
            assert await reader.read() == b""
            writer.close()
        server.close()

    asyncio.run(asyncio.wait_for(scenario(), 60))
