"""Thread counts of trainers, and the number of replicas that start at once."""

from __future__ import annotations

import asyncio
import contextlib
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from monarch_titan.host.forkserver import SOCKET_VARIABLE, ForkServer, ForkServerError
from monarch_titan.host.forkserver_main import reseed
from monarch_titan.host.services import HostServices
from monarch_titan.options.sections import Monarch
from monarch_titan.replica import cluster
from monarch_titan.replica.cluster import concurrent_launches


@pytest.mark.parametrize(
    ("exported", "single_rank", "given"), [(None, False, "1"), (None, True, None), ("3", False, None)]
)
def test_ranks_that_share_a_machine_have_a_thread_each_unless_the_user_says_something_else(
    monkeypatch, exported, single_rank, given
):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    if exported is not None:
        monkeypatch.setenv("OMP_NUM_THREADS", exported)

    server = Mock(ready=AsyncMock(), client_command=["client", "socket"])
    with contextlib.closing(HostServices(server, shared=True, warn=print)) as services:
        command, environment = asyncio.run(services.start_command(single_rank=single_rank, fallback=False))
    assert (command, environment[SOCKET_VARIABLE], environment.get("OMP_NUM_THREADS")) == (["client"], "socket", given)


@pytest.mark.parametrize(("option", "was_ready"), [(None, False), (True, False), (None, True)])
def test_server_that_cannot_preload_starts_without_its_modules_unless_they_are_required(
    option, was_ready, tmp_path, monkeypatch
):
    server, warnings = ForkServer(["no_such_module"], tmp_path / "log"), []
    monkeypatch.setattr(cluster, "bootstrap_command", lambda _, environment: (server.modules, environment["A"]))

    async def commands(services):
        run = SimpleNamespace(_local=services, _config=SimpleNamespace(monarch=Monarch(fork_server=option)))
        calls = (cluster.MonarchCluster._command(run, SimpleNamespace(environment={"A": "b"})) for _ in range(2))
        return await asyncio.gather(*calls, return_exceptions=True)

    with contextlib.closing(
        HostServices(server, shared=True, warn=lambda subject, _: warnings.append(subject))
    ) as services:
        server.start()
        server.was_ready = was_ready
        first, second = asyncio.run(commands(services))
    if option or was_ready:
        assert isinstance(first, ForkServerError) and not warnings
    else:
        assert first == second == ((), "b") and warnings == ["fork server"]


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
