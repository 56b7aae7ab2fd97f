"""Replicas in Monarch's own jobs. Its ``SlurmJob`` is in test_slurm.py."""

from __future__ import annotations

import asyncio

import psutil
import pytest

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import HostsLent, ReplicaFailed, ReplicaStarted
from monarch_titan.launch.schedulers.monarch_job import MonarchJobs
from monarch_titan.options.schedulers import Job
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.runs.harness import PEER_WAITS, TrainingRun, kill

pytestmark = pytest.mark.integration

JOBS = "monarch.scheduler=monarch", "monarch.num_replicas=2", "monarch.controller_address=127.0.0.1"


@pytest.mark.ci
def test_contract(tmp_path):
    options = *JOBS, "monarch.job.factory=tests.support.clusters.monarch_jobs.processes"
    site = Site(options=options, jobs="find run/hosts -name '*.job'")
    check_contract(tmp_path, site, environment={VARIABLE: "set"})


def test_replica_heals_after_a_kill_and_after_the_loss_of_its_job(tmp_path):
    options = (*JOBS, PEER_WAITS, "monarch.job.factory=tests.support.clusters.monarch_jobs.processes")
    options += ("training.steps=30", "fault_tolerance.sync_steps=5", "dataloader.batch_seconds=0.1")
    with TrainingRun(tmp_path, *options, "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 7']") as run:
        run.wait_for_step(1, 16)
        (keeper,) = (
            process
            for process in map(psutil.Process, run.processes())
            if "job_keeper" in (line := " ".join(process.cmdline())) and "replica1-" in line
        )
        kill(*(process.pid for process in keeper.children(recursive=True)))
        run.wait_for(ReplicaStarted, lambda event: event.attempt == 2)
        run.assert_ended_well(survivors=(0,))
    assert [event.replica for event in run.events(ReplicaFailed)] == [1, 1]
    assert len({event.number for event in run.events(HostsLent)}) == 3
    assert [path.name for path in (run.folder / "hosts").iterdir() if path.suffix != ".log"] == []


def test_factory_without_a_job_ends_the_run_with_its_reason(tmp_path):
    with TrainingRun(tmp_path, *JOBS, "monarch.job.factory=tests.support.clusters.monarch_jobs.nothing") as run:
        assert run.finish(120) == 1
        assert run.left_over() == []
    assert run.terminal().strip().endswith("monarch.job.factory must return a monarch.job.JobTrait, got NoneType")


def scheduler(folder, factory):
    (folder / "hosts").mkdir(exist_ok=True)
    return MonarchJobs(Job(factory=f"tests.support.clusters.monarch_jobs.{factory}"), folder)


async def until_running(jobs, name):
    async with asyncio.timeout(90):
        while await jobs.pending_reason(name):
            await asyncio.sleep(0.1)


@pytest.mark.parametrize(("factory", "reason"), [("unpicklable", "cannot pickle"), ("exits", "set ACCOUNT first")])
def test_factory_that_can_never_work_is_not_retried(tmp_path, factory, reason):
    async def scenario():
        jobs = scheduler(tmp_path, factory)
        await until_running(jobs, await jobs.submit("replica0-a", 1, ["true"]))

    with pytest.raises(LaunchError, match=f"{factory}: .*{reason}"):
        asyncio.run(scenario())


def test_keeper_ends_when_a_later_controller_cancels_its_job(tmp_path):
    async def scenario():
        first = scheduler(tmp_path, "processes")
        await until_running(first, name := await first.submit("replica0-a", 1, ["sleep", "100"]))
        await scheduler(tmp_path, "processes").cancel(name)
        await asyncio.wait_for(first._keepers[name].wait(), 15)

    asyncio.run(scenario())
    assert [path.name for path in (tmp_path / "hosts").iterdir()] == ["replica0.log"]
