"""When an agent has its SLURM job cancelled."""

import asyncio
import contextlib
from unittest.mock import AsyncMock

import pytest

from monarch_titan.control.folder import requests
from monarch_titan.host import job_end
from monarch_titan.launch.agents.leases import SessionLease
from monarch_titan.launch.contracts import CommandFailed
from monarch_titan.launch.schedulers import own_job
from monarch_titan.launch.schedulers.slurm_commands import CONTROLLER_NODE, OWNS_JOB, end_request
from tests.simulators.histories.clock import VirtualTime


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURMD_NODENAME", "b")
    (tmp_path / "hosts").mkdir()
    return tmp_path


@pytest.mark.parametrize(
    ("owns_job", "has_given_up", "is_alive", "ends"),
    [("1", True, False, True), ("", True, False, False), ("1", False, False, False), ("1", True, True, False)],
    ids=["no controller", "a person's job", "released", "only this host is cut off"],
)
def test_only_a_job_of_a_silent_run_is_cancelled(folder, monkeypatch, owns_job, has_given_up, is_alive, ends):
    monkeypatch.setenv(OWNS_JOB, owns_job)
    monkeypatch.setattr(requests, "SIGN_OF_LIFE_SECONDS", 60 if is_alive else 0.1)
    if owns_job:
        end_request(folder).touch()  # of the job before it was requeued
    with requests.lock_folder(folder) if is_alive else contextlib.nullcontext():
        asyncio.run(job_end.JobEnd(folder).carry_out(has_given_up=has_given_up))
    assert end_request(folder).exists() == ends


def watched(folder, monkeypatch, answer, *, hears):
    """Return an agent's ``JobEnd`` after 10 minutes, and whether it has stopped the agent."""
    monkeypatch.setenv(CONTROLLER_NODE, "a")
    monkeypatch.setattr(own_job, "nodes_left", AsyncMock(side_effect=[answer] * 99))
    end = job_end.JobEnd(folder)
    stop = asyncio.Event()
    with asyncio.Runner(loop_factory=VirtualTime) as runner, contextlib.suppress(TimeoutError):
        runner.run(asyncio.wait_for(end.watch(lambda: hears, stop), 600))
    return end, stop.is_set()


@pytest.mark.parametrize(
    ("answer", "hears"), [(["a", "b"], False), ([], False), (CommandFailed("timed out"), False), (["b"], True)]
)
def test_agent_stays_unless_slurm_has_taken_out_the_node_of_a_silent_controller(folder, monkeypatch, answer, hears):
    assert not watched(folder, monkeypatch, answer, hears=hears)[1]


def test_job_without_its_controllers_node_is_cancelled_only_after_the_other_hosts_have_saved(folder, monkeypatch):
    end, is_stopped = watched(folder, monkeypatch, ["b", "c"], hears=False)
    assert is_stopped

    async def save_meanwhile(lease):
        ending = asyncio.create_task(end.carry_out(has_given_up=False))
        await asyncio.wait([ending], timeout=1.5)
        assert not end_request(folder).exists()
        lease.renew(busy=False)
        await asyncio.wait_for(ending, 20)

    with (lease := SessionLease(folder, "c")).held():
        asyncio.run(save_meanwhile(lease))
    assert end_request(folder).exists()
