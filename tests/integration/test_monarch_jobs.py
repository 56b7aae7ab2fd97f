"""Replicas in Monarch's own jobs. Its ``SlurmJob`` is in test_slurm.py."""

from __future__ import annotations

import asyncio

import pytest

from monarch_titan.launch.schedulers.monarch_job import MonarchJobs
from monarch_titan.options.schedulers import Job
from tests.support.clusters.contract import VARIABLE, Site, check_contract

pytestmark = pytest.mark.integration

JOBS = "monarch.scheduler=monarch", "monarch.num_replicas=2", "monarch.controller_address=127.0.0.1"


def test_contract(tmp_path):
    options = *JOBS, "monarch.job.factory=tests.support.clusters.monarch_jobs.processes"
    site = Site(options=options, jobs="find run/hosts -name '*.job'")
    check_contract(tmp_path, site, environment={VARIABLE: "set"})


def scheduler(folder, factory):
    (folder / "hosts").mkdir(exist_ok=True)
    return MonarchJobs(Job(factory=f"tests.support.clusters.monarch_jobs.{factory}"), folder)


async def until_running(jobs, name):
    async with asyncio.timeout(90):
        while await jobs.pending_reason(name):
            await asyncio.sleep(0.1)


def test_keeper_ends_when_a_later_controller_cancels_its_job(tmp_path):
    async def scenario():
        first = scheduler(tmp_path, "processes")
        await until_running(first, name := await first.submit("replica0-a", 1, ["sleep", "100"]))
        await scheduler(tmp_path, "processes").cancel(name)
        await asyncio.wait_for(first._keepers[name].wait(), 15)

    asyncio.run(scenario())
    assert [path.name for path in (tmp_path / "hosts").iterdir()] == ["replica0.log"]
