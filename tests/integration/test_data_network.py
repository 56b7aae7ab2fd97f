"""Hosts with a slow and a fast network: the choice between them, link tests, and hangs on several hosts."""

from __future__ import annotations

import json
import os
import pickle
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from monarch_titan.control.events import HostsLeftOut, HostsLent, OuterStep, ReplicaFailed
from monarch_titan.host.stacks import HEADING
from tests.support.clusters.network import INTERFACE, SWITCH, network
from tests.support.clusters.openssh import on_hosts
from tests.support.clusters.probe_hosts import (
    FAST,
    FAST_SUBNET,
    add_fast_network,
    break_link,
    fast_address,
    sent_bytes,
)
from tests.support.runs.harness import SMALL, TrainingRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]


@pytest.fixture
def names() -> Iterator[list[str]]:
    with network(4, "20mbit") as names:
        add_fast_network(names)
        yield names


@pytest.mark.ci
def test_exchanges_use_the_fast_network(names: list[str], tmp_path: Path) -> None:
    options = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=5", "training.steps=100000")
    with TrainingRun(
        tmp_path, *on_hosts(names[:2]), *options, "dataloader.batch_seconds=0.05", namespace=SWITCH
    ) as run:
        first = run.wait_for(OuterStep, lambda event: event.committed and event.participants == 2)
        slow, fast = (sent_bytes(names[0], interface) for interface in (INTERFACE, FAST))
        last = run.events(OuterStep)[-1].outer_step + 6
        run.wait_for(OuterStep, lambda event: event.outer_step > last)
        assert sent_bytes(names[0], FAST) - fast > max(3 * first.bytes, sent_bytes(names[0], INTERFACE) - slow)
    logs = "".join(log.read_text() for log in (run.folder / "hosts").glob("*.log"))
    for number in range(2):
        assert f"data network of {names[number]}: {FAST} ({fast_address(number)}), the fastest" in logs


def test_replica_avoids_a_broken_link_and_a_hang_leaves_evidence(names: list[str], tmp_path: Path) -> None:
    break_link(names, 0, 2)
    options = (
        *("monarch.num_replicas=1", "monarch.hosts_per_replica=3", f"monarch.network={FAST_SUBNET}"),
        *("dataloader.shard=2", "dataloader.faults=['hang at batch 8']", "dataloader.batch_seconds=0.3"),
        "monarch.recovery.hang_timeout_seconds=5",
    )
    with TrainingRun(tmp_path, *on_hosts(names), *options, "checkpoint.enable=true", namespace=SWITCH) as run:
        hung = run.wait_for(ReplicaFailed, lambda event: event.attempt == 1)
    assert f"; link test: {names[0]} - {names[2]}: no connection" in run.events(ReplicaFailed)[0].cause
    assert run.events(HostsLeftOut)[0].hosts == [names[2]]
    assert set(run.events(HostsLent)[1].hosts) == {names[0], names[1], names[3]}
    assert hung.rank == 2
    assert re.search(r"2 of 3 ranks were in .+, rank 2 in _fail \(faulty.py:\d+\)", hung.cause), hung.cause
    for rank in range(3):
        assert " in _train\n" in (run.folder / f"replica_0/rank_{rank}.log").read_text().partition(HEADING)[2]
    records = sorted(run.folder.glob("replica_0/flight_recorder/*/rank_*"))
    assert [record.name for record in records] == ["rank_0", "rank_1"], "rank 2 holds the interpreter lock"
    assert pickle.loads(records[0].read_bytes())["entries"]


def test_check_names_the_host_with_broken_links(names: list[str], tmp_path: Path) -> None:
    break_link(names, 0, 1)
    break_link(names, 2, 1)
    options = (*on_hosts(names), f"monarch.network={FAST}", f"dump_folder={tmp_path / 'run'}", "-o", "report.json")
    command = (sys.executable, "-m", "monarch_titan", "check", str(SMALL), *options)
    with TrainingRun(tmp_path, command=command, namespace=SWITCH) as run:
        assert run.finish() == 1, run.terminal()
        assert run.left_over() == []
    assert re.search(rf"{names[1]} +WRONG +2 of its 2 links are bad: no connection", run.terminal()), run.terminal()
    findings = json.loads((tmp_path / "report.json").read_text())["findings"]
    assert [each["subject"] for each in findings if each["wrong"]] == [names[1]]
    assert len(next(each["figures"] for each in findings if each["subject"] == "links")) == 3
