"""Contracts with TorchFT."""

import importlib
import inspect
import os
import re
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch.distributed as dist
import torchft.manager
from torchft.coordination import LighthouseServer, ManagerClient, ManagerServer

from monarch_titan import upstream

SECONDS = timedelta(seconds=10)


def replica(lighthouse, name):
    """A replica's server."""
    return ManagerServer(
        replica_id=name,
        lighthouse_addr=lighthouse.address(),
        hostname="localhost",
        bind="[::]:0",
        store_addr="localhost:1",
        world_size=1,
        heartbeat_interval=timedelta(milliseconds=100),
        connect_timeout=SECONDS,
        quorum_retries=0,
    )


def ask(client):
    """The next quorum."""
    request = {"group_rank": 0, "step": 0, "checkpoint_metadata": "", "shrink_only": False}
    return client._quorum(**request, timeout=SECONDS, commit_failures=0, init_sync=False)


def first_quorum(wrap):
    """Result of the first quorum that a newly started lighthouse gives to a replica."""
    lighthouse = LighthouseServer(bind="[::]:0", min_replicas=1, join_timeout_ms=100, quorum_tick_ms=10)
    server = replica(lighthouse, "replica_0")
    manager = SimpleNamespace(_client=ManagerClient(server.address(), connect_timeout=SECONDS))
    wrap(manager)
    try:
        return ask(manager._client)
    finally:
        server.shutdown()
        lighthouse.shutdown()


def test_a_quorum_waits_for_others_from_the_moment_that_the_first_asked():
    """When this fails, Monarch.join_timeout_ms need not exceed a window."""
    lighthouse = LighthouseServer(bind="[::]:0", min_replicas=2, join_timeout_ms=2000, quorum_tick_ms=10)
    servers = [replica(lighthouse, name) for name in ("healed", "quick", "slower")]
    healed, quick, _ = (ManagerClient(server.address(), connect_timeout=SECONDS) for server in servers)
    try:
        with ThreadPoolExecutor() as pool:
            waits = pool.submit(ask, healed)
            time.sleep(2.2)
            assert not waits.done()
            began = time.monotonic()
            assert set(ask(quick).replica_ids) == {"healed", "quick"}
            assert time.monotonic() - began < 2, "the slower one had no time to ask"
    finally:
        for server in (*servers, lighthouse):
            server.shutdown()


def test_torchfts_own_variables_do_not_reach_the_trainers(monkeypatch):
    for name in upstream.TORCHFT_ENVIRONMENT:
        assert f'"{name}"' in inspect.getsource(torchft.manager), "one that TorchFT does not read can go"
        monkeypatch.setenv(name, "29512")
    upstream.set_monarch_environment()
    assert not [name for name in upstream.TORCHFT_ENVIRONMENT if name in os.environ]


def test_torchft_imports_what_opentelemetry_has_taken_away():
    # Without this import, pyproject.toml needs no upper limit for opentelemetry-sdk.
    assert "LoggingHandler" in inspect.getsource(importlib.import_module("torchft.otel"))


def test_a_restarted_lighthouse_gives_the_same_quorum_id_again():
    ids = [first_quorum(lambda manager: None).quorum_id for _ in range(2)]
    assert ids[0] == ids[1], (
        "Lighthouses give unique quorum ids now: the ids need no shift in QuorumClient, "
        "and trainers need not hear of a lighthouse's restart."
    )


def test_quorum_client_tells_the_quorums_of_two_lighthouses_apart():
    clients, formed = [], []

    def wrap(attempt):
        return lambda manager: clients.append(upstream.QuorumClient(manager, lambda: attempt, formed.append))

    results = [first_quorum(wrap(attempt)) for attempt in (0, 1)]
    assert clients[1].quorum_id - clients[0].quorum_id == upstream.QuorumClient.IDS_PER_LIGHTHOUSE
    assert [client.group_id for client in clients] == [result.quorum_id for result in results]
    assert clients[0].group_id != clients[1].group_id
    assert formed == [["replica_0"]] * 2
    # The rest of the answer is as TorchFT gave it, with nothing missing that its manager reads.
    plain = first_quorum(lambda manager: None)
    for name in ("replica_rank", "replica_world_size", "max_step", "max_world_size", "max_replica_rank", "heal"):
        assert getattr(results[1], name) == getattr(plain, name)
    assert {name for name in dir(plain) if not name.startswith("_")} == set(vars(results[0]))


def test_quorum_client_asks_for_the_attempt_after_the_answer():
    attempt = 0

    def quorum(**request):
        nonlocal attempt
        attempt = 2  # restarted while we waited
        return SimpleNamespace(
            quorum_id=7, heal=True, replica_ids=["attempt_0_replica_1:f00", "attempt_2_replica_0:ba5"]
        )

    manager = SimpleNamespace(_client=SimpleNamespace(_quorum=quorum, should_commit=lambda: "vote"))
    formed = []
    client = upstream.QuorumClient(manager, lambda: attempt, formed.extend)
    assert manager._client is client
    assert client._quorum(step=0).quorum_id == client.group_id and client.quorum_id == 2_000_007
    assert client.heal
    assert formed == ["attempt_0_replica_1", "attempt_2_replica_0"]
    assert client.should_commit() == "vote"


def test_quorums_with_one_id_and_different_members_get_different_groups():
    """The old lighthouse's last answer is read after its successor's announcement, and both count from 1."""
    answers = [SimpleNamespace(quorum_id=1, heal=False, replica_ids=members) for members in (["a"], ["a", "b"])]
    client = upstream.QuorumClient(SimpleNamespace(_client=SimpleNamespace(_quorum=answers.pop)), lambda: 6, print)
    assert client._quorum().quorum_id != client._quorum().quorum_id


def test_folder_for_traces_that_cannot_be_made_fails_a_quorum_without_the_patch(tmp_path):
    @upstream.traces_are_optional
    class Patched(torchft.Manager):
        pass

    (file := tmp_path / "file").touch()
    manager = SimpleNamespace(_original_fr_dump_temp_file=str(file / "traces"), _quorum_id=1)
    Patched._update_fr_path(manager)
    try:
        torchft.Manager._update_fr_path(manager)
    except OSError:
        return
    pytest.fail("TorchFT does without the folder now: delete traces_are_optional().")


def test_manager_lets_no_one_choose_how_it_connects(monkeypatch):
    found = [name for name in inspect.signature(torchft.Manager).parameters if re.search("tls|cert|client|proxy", name)]
    assert not found, f"TorchFT's manager takes {found} now: it may replace reach_managers()."
    assert not ManagerClient.__weakrefoffset__, (
        "ManagerClient allows weak references now: delete Client in reach_managers()."
    )
    monkeypatch.setattr(torchft.manager, "ManagerClient", lambda url, **options: SimpleNamespace(url=url, **options))
    upstream.reach_managers(lambda url, connect: connect(f"relay to {url}"))
    client = torchft.manager.ManagerClient("peer", connect_timeout=SECONDS)
    assert (client.url, client.connect_timeout) == ("relay to peer", SECONDS) and weakref.ref(client)() is client


def test_groups_of_this_torchft_still_have_configure():
    """When this fails, connect_group and QuorumClient need only their newer way."""
    store, group = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False), torchft.ProcessGroupGloo()
    upstream.connect_group(group, f"127.0.0.1:{store.port}/1", "alone", 0, 1)
    assert group.size() == 1 and hasattr(group, "configure")
