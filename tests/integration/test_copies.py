"""Replicas continue from their copies in host memory. Fixed intervals keep these tests independent of timing."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    CopyRestored,
    OuterStep,
    ReplicaFailed,
    ReplicaRejoined,
    Step,
)
from tests.support.clusters.network import PREFIX, SWITCH, network
from tests.support.clusters.openssh import over_ssh
from tests.support.runs.harness import PEER_WAITS, TrainingRun, kill

pytestmark = pytest.mark.integration

ALONE = ("monarch.num_replicas=1", "checkpoint.enable=false", "metrics.log_freq=1")


@pytest.mark.ci
def test_killed_replica_keeps_the_steps_of_its_window(tmp_path: Path) -> None:
    """The peer cannot commit alone, so the copy stays valid however long the restart takes."""
    options = ("monarch.num_replicas=2", PEER_WAITS, "monarch.recovery.copy_interval=4")
    with TrainingRun(tmp_path, *options, "dataloader.shard=1", "dataloader.faults=['SIGKILL at batch 18']") as run:
        assert run.finish() == 0, run.terminal()
    assert [(event.step, event.outer_step) for event in run.events(CopyRestored)] == [(17, 1)]
    assert [event.source for event in run.events(ReplicaRejoined)] == [None]
    (window,) = (each for each in run.events(OuterStep) if each.committed and (each.replica, each.outer_step) == (1, 2))
    assert window.first_batch == 10 and window.weight >= 0.7
    assert window.seen_batches[1] == 10 + round(10 * window.weight)
    first, second = run.samples(1)
    assert first[17] == second[0] and not set(first[:17]) & set(second)
    assert run.verdict().healthy


@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces")
def test_new_host_continues_from_the_copies_on_the_surviving_host(tmp_path: Path) -> None:
    names = [f"{PREFIX}{number}" for number in range(4)]
    hosts = over_ssh(names)
    copies = ("monarch.hosts_per_replica=2", "monarch.recovery.copies=1", "monarch.recovery.copy_interval=4")
    options = (*ALONE, "training.steps=100000", "dataloader.batch_seconds=0.2")
    with network(4), TrainingRun(tmp_path, *hosts, *copies, *options, namespace=SWITCH) as run:
        run.wait_for_step(0, 15)
        before = run.started(0)
        for pid in subprocess.check_output(["ip", "netns", "pids", before.hosts[1]], timeout=60).split():
            with contextlib.suppress(ProcessLookupError):  # it has died with its parent
                kill(int(pid))
        restored = run.wait_for(CopyRestored)
        run.wait_for(Step, lambda event: event.time > restored.time and event.step > restored.step + 4)
    assert run.started(0).hosts == [before.hosts[0], names[2]]
    assert len(run.events(ReplicaFailed)) == 1
    losses = {(event.step, event.loss) for event in run.events(Step)}
    assert len(losses) == len(dict(losses))
