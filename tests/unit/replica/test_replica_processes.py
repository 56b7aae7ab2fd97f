"""The launch of a replica's processes."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from monarch_titan.replica import replica_processes


@pytest.mark.parametrize(
    ("first_exit", "error"),
    [
        (lambda *_: asyncio.Future(), "its processes did not start"),
        (AsyncMock(return_value="killed by SIGSEGV"), "killed by SIGSEGV while it started"),
    ],
)
def test_launch_that_monarch_never_answers_fails_and_stops_its_processes(monkeypatch, first_exit, error):
    monkeypatch.setattr(replica_processes, "START_SECONDS", 1)
    stop = AsyncMock()

    async def launch():
        mesh = MagicMock(initialized=asyncio.Future(), stop=stop)
        mesh.spawn_procs.return_value = mesh.slice.return_value = mesh
        hosts = Mock(hosts=mesh, lost=asyncio.Event().wait)
        exits = Mock(first_exit=first_exit, obstacle=str)
        processes = replica_processes.ReplicaProcesses(hosts, 1, exits, Mock(), None, on_order=Mock())
        await asyncio.wait_for(processes.start(Mock(), Mock(), None, Mock()), 30)

    with pytest.raises(OSError, match=error):
        asyncio.run(launch())
    stop.assert_awaited_once()
