"""Replicas on a cluster while their controller is cut off or dead."""

from __future__ import annotations

import os
import shutil
import signal
import time
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    ControllerCutOff,
    ControllerReconnected,
    OuterStep,
    ReplicaFailed,
)
from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from tests.support.runs.away import CONTROLLER, HOSTS, endless_run, restarted, unplugged, wait_for_all

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

OPTIONS = (
    "fault_tolerance.sync_steps=5",
    "dataloader.batch_seconds=0.2",
    "monarch.lighthouse.heartbeat_timeout_ms=4000",
)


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
