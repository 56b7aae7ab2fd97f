"""Thread counts of trainers, and the number of replicas that start at once."""

from __future__ import annotations

import asyncio
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import torch

from monarch_titan.actors.cluster import ProcessStarter, concurrent_launches
from monarch_titan.host.forkserver import ForkServer, ForkServerError
from monarch_titan.host.forkserver_main import reseed
from monarch_titan.options.sections import Monarch


@pytest.mark.parametrize(
    ("exported", "single_rank", "given"), [(None, False, "1"), (None, True, None), ("3", False, None)]
)
def test_ranks_that_share_a_machine_have_a_thread_each_unless_the_user_says_something_else(
    monkeypatch, exported, single_rank, given
):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    if exported is not None:
        monkeypatch.setenv("OMP_NUM_THREADS", exported)

    async def command():
        hosts = SimpleNamespace(environment={"A": "b"}, start=None)
        server = SimpleNamespace(ready=AsyncMock(), bootstrap=lambda environment: environment)
        return await ProcessStarter(server, required=False, single_rank=single_rank).command(hosts)

    environment = asyncio.run(command())
    assert (environment["A"], environment.get("OMP_NUM_THREADS")) == ("b", given)


@pytest.mark.parametrize("required", [False, True])
def test_server_that_cannot_preload_starts_without_its_modules_unless_they_are_required(required, tmp_path):
    server = ForkServer(["no_such_module"], tmp_path / "log")
    server.bootstrap = lambda environment: server.modules

    async def commands():
        starter = ProcessStarter(server, required=required, single_rank=False)
        return await asyncio.gather(starter.command(), starter.command(), return_exceptions=True)

    server.start()
    try:
        first, second = asyncio.run(commands())
    finally:
        server.stop()
    assert isinstance(first, ForkServerError) if required else first == second == ()


@pytest.mark.parametrize(("exported", "threads"), [("3", 3), ("4,2", 4), (None, len(os.sched_getaffinity(0)))])
def test_forked_trainer_has_the_threads_of_its_environment(monkeypatch, exported, threads):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    if exported is not None:
        monkeypatch.setenv("OMP_NUM_THREADS", exported)
    before = torch.get_num_threads()
    try:
        reseed()
        assert torch.get_num_threads() == threads
    finally:
        torch.set_num_threads(before)


@pytest.mark.parametrize(("ranks", "scheduler", "replicas"), [(1, "local", 32), (8, "local", 7), (8, "slurm", 32)])
def test_replicas_start_in_groups_of_as_many_processes_as_a_machine_starts_in_time(ranks, scheduler, replicas):
    """16 replicas of 8 ranks at once were given up after 30 s."""
    assert concurrent_launches(Monarch(procs_per_host=ranks, scheduler=scheduler)) == replicas
