"""A host's identity, and the GPUs that it must have."""

import asyncio
import json
import socket

import pytest

from monarch_titan.actors.host_check import GpuCheck, identity
from monarch_titan.launch.contracts import HOST_NAME


def test_host_uses_the_schedulers_name(monkeypatch):
    for name in (HOST_NAME, "SLURMD_NODENAME"):
        monkeypatch.delenv(name, raising=False)
    assert identity("job")["host"] == socket.gethostname()
    monkeypatch.setenv("SLURMD_NODENAME", "gpu-0")
    assert identity("job")["host"] == "gpu-0"
    monkeypatch.setenv(HOST_NAME, "me@node")
    assert identity("job")["host"] == "me@node"


def test_index_in_the_users_allocation_is_not_an_index_in_a_job(monkeypatch):
    monkeypatch.setenv("SLURM_NODEID", "1")
    assert (identity("job")["place"], identity(None)["place"]) == (1, None)
    monkeypatch.setenv("MONARCH_TITAN_HOST", "2")
    assert identity("job")["place"] == 2


@pytest.mark.parametrize(
    ("found", "asked", "fault"),
    [
        (0, {"accelerators": 2}, None),
        (0, {"accelerators": 2, "require_gpus": True}, "finds no GPU"),
        (0, {"accelerators": 0, "require_gpus": True}, "finds no GPU"),
        (1, {"accelerators": 2, "require_gpus": True}, "it has 1 of the 2 GPUs"),
        (2, {"accelerators": 2, "require_gpus": True}, None),
    ],
)
def test_host_without_gpus_is_refused_only_if_they_are_required(found, asked, fault):
    report = json.dumps({"devices": ["H100"] * found, "wrong": []})
    _, reason = asyncio.run(GpuCheck().check(asked, {}, ["/bin/sh", "-c", 'echo "$0"', report]))
    assert reason is None if fault is None else fault in reason
