"""The launch of a replica's processes."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from monarch_titan.actors import replica_processes


def test_launch_that_monarch_never_answers_fails_and_stops_its_processes(monkeypatch):
    monkeypatch.setattr(replica_processes, "START_SECONDS", 0.01)
    stop = AsyncMock()

    async def launch():
        mesh = MagicMock(initialized=asyncio.Future(), stop=stop)
        mesh.spawn_procs.return_value = mesh.slice.return_value = mesh
        hosts = Mock(hosts=mesh, lost=asyncio.Event().wait)
        processes = replica_processes.ReplicaProcesses(hosts, 1, Mock(), Mock(), None, on_order=Mock())
        await asyncio.wait_for(processes.start(None, Mock(), None, Mock()), 30)

    with pytest.raises(TimeoutError, match="its processes did not start"):
        asyncio.run(launch())
    stop.assert_awaited_once()
