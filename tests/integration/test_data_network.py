"""Hosts with a slow and a fast network: the choice between them, link tests, and hangs on several hosts."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from monarch_titan.control.events import OuterStep
from tests.support.clusters.network import INTERFACE, SWITCH, network
from tests.support.clusters.openssh import on_hosts
from tests.support.clusters.probe_hosts import (
    FAST,
    add_fast_network,
    fast_address,
    sent_bytes,
)
from tests.support.runs.harness import TrainingRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]


@pytest.fixture
def names() -> Iterator[list[str]]:
    with network(4, "20mbit") as names:
        add_fast_network(names)
        yield names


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
