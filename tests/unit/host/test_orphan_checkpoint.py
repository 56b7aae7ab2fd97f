"""An agent without a controller asks its ranks to save, and waits for as long as one of them is busy."""

import asyncio
import contextlib
import tempfile
from unittest.mock import AsyncMock

import pytest

from monarch_titan.host.orphan_checkpoint import LocalRanks, follow_agent
from monarch_titan.host.services import HostServer
from monarch_titan.launch.agents.leases import SessionLease
from monarch_titan.snapshots.store import SnapshotStore


@pytest.mark.parametrize("ends_by", ["saving", "dying"])
@pytest.mark.slow
def test_agent_waits_for_an_early_and_a_late_rank(tmp_path, ends_by):
    (tmp_path / "hosts").mkdir()
    early, late = AsyncMock(return_value=True), AsyncMock(return_value=True)

    async def until(condition):
        while not condition():
            await asyncio.sleep(0.01)

    async def scenario(server, lease):
        ranks = LocalRanks(tmp_path, lease)
        server.verbs["follow"] = ranks.follow
        first = asyncio.create_task(follow_agent(server.path, early))
        await until(lambda: ranks._busy)
        assert not early.called
        saving = asyncio.create_task(ranks.save())
        await until(lambda: early.called)
        second = asyncio.create_task(follow_agent(server.path, late))
        await until(lambda: late.called)
        early.return_value = False
        await until(lambda: late.call_count > 3)
        assert not saving.done()
        if ends_by == "dying":
            second.cancel()
        else:
            late.return_value = False
        await saving
        assert not first.done()

    lease = SessionLease(tmp_path, "session")
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as folder,  # socket paths must be short
        contextlib.closing(HostServer(folder, SnapshotStore(shared=False))) as server,
        lease.held(),
    ):
        asyncio.run(asyncio.wait_for(scenario(server, lease), 60))
