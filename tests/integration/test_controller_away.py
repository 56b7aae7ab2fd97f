"""Replicas on a cluster while their controller is cut off or dead."""

from __future__ import annotations

import os
import shutil
import signal
import time
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    CheckpointSaved,
    ControllerCutOff,
    ControllerReconnected,
    HostsLent,
    LighthouseStarted,
    OuterStep,
    ReplicaFailed,
    Resumed,
    RunFinished,
)
from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from tests.support.clusters.network import address, ip
from tests.support.runs.away import CONTROLLER, HOSTS, endless_run, restarted, unplugged, wait_for_all
from tests.support.runs.harness import kill

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

OPTIONS = (
    "fault_tolerance.sync_steps=5",
    "dataloader.batch_seconds=0.2",
    "monarch.lighthouse.heartbeat_timeout_ms=4000",
)


@pytest.mark.ci
def test_no_outer_step_is_lost_to_a_cut_or_a_killed_controller(tmp_path: Path) -> None:
    with endless_run(tmp_path, *OPTIONS) as run:
        began = time.time()
        with unplugged(CONTROLLER):
            run.wait_for(ControllerCutOff)
            batches = len(run.samples(0)[-1])
            run.wait_until(lambda: len(run.samples(0)[-1]) > batches + 10)  # two more windows
        run.wait_for(ControllerReconnected)
        wait_for_all(run)
        jobs = ControllerEndpoint.read(run.folder).jobs
        shutil.copytree(run.folder / "hosts", tmp_path / "copy/hosts")
        shutil.copy(run.folder / "hosts.json", tmp_path / "copy")
        assert ControllerEndpoint.read(tmp_path / "copy") is None, "a copy of the folder must not adopt these jobs"
        with restarted(run) as (killed, resumed):
            wait_for_all(run)
            assert ControllerEndpoint.read(run.folder).jobs == jobs
            run.process.send_signal(signal.SIGTERM)
            assert run.finish() == 128 + signal.SIGTERM
            assert run.left_over() == []
    assert not run.events(ReplicaFailed)
    committed = [step for step in run.events(OuterStep) if step.committed and began < step.time < resumed.time]
    assert committed[-1].time > killed and len(resumed.replicas) == HOSTS
    for replica in range(HOSTS):
        steps = [step.outer_step for step in committed if step.replica == replica]
        assert steps == list(range(steps[0], resumed.outer_step + 1))
    assert run.verdict().healthy


def test_replicas_without_a_lighthouse_save_alone_and_the_run_continues_from_the_furthest(tmp_path: Path) -> None:
    with endless_run(tmp_path, *OPTIONS) as run:
        run.process.send_signal(signal.SIGSTOP)
        kill(run.lighthouse_pid(), run.process.pid)
        run.process.wait(30)
        with run:
            resumed = run.wait_for(Resumed, timeout=90)
            wait_for_all(run)
    saves = [save for save in run.events(CheckpointSaved) if save.time < resumed.time]
    assert sorted((save.replica, save.members) for save in saves) == [(replica, 1) for replica in range(HOSTS)]
    committed = [step.outer_step for step in run.events(OuterStep) if step.committed and step.time < resumed.time]
    assert (resumed.step, resumed.outer_step) == (max(save.step for save in saves), max(committed))
    assert run.verdict().healthy


def test_run_that_hosts_without_a_controller_have_ended_does_not_succeed(tmp_path: Path) -> None:
    with endless_run(tmp_path, *OPTIONS, "monarch.controller_timeout_seconds=6") as run:
        lighthouse = run.events(LighthouseStarted)[-1].host
        hosts = sorted((lent.hosts[0] for lent in run.events(HostsLent)), key=lighthouse.__ne__)
        for host in hosts[:2]:
            ip("-n", host, "route", "add", "blackhole", address(CONTROLLER))
        assert run.finish(180) == 1
    assert "could not reach the controller stopped the run at step" in run.events(RunFinished)[0].reason


def test_lighthouse_leaves_a_host_that_only_the_controller_cannot_reach(tmp_path: Path) -> None:
    with endless_run(tmp_path, *OPTIONS) as run:
        (first,) = run.events(LighthouseStarted)
        replica = next(int(lent.job[-1]) for lent in run.events(HostsLent) if lent.hosts == [first.host])
        trainer = run.started(replica).pids[0]
        ip("-n", first.host, "route", "add", "blackhole", address(CONTROLLER))
        assert run.wait_for(LighthouseStarted, lambda event: event.attempt > 0).host != first.host
        run.wait_until(lambda: trainer not in run.processes())
        since = time.time()
        run.wait_for(OuterStep, lambda step: step.time > since and step.committed and step.participants == 2)
        ip("-n", first.host, "route", "del", "blackhole", address(CONTROLLER))
        wait_for_all(run)
    assert {failed.replica for failed in run.events(ReplicaFailed)} == {replica}
    assert run.verdict().healthy
