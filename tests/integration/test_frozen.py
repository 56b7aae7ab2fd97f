"""A frozen replica actor or lighthouse is killed by its own host, and training continues."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from monarch_titan.control.events import LighthouseFailed, OuterStep, ReplicaFailed
from tests.support.runs.harness import TrainingRun
from tests.support.runs.warm import FROZEN_SECONDS

pytestmark = pytest.mark.integration

OPTIONS = (
    *("monarch.num_replicas=2", "training.steps=100000", "fault_tolerance.sync_steps=5"),
    *("dataloader.batch_seconds=0.1", "monarch.host_check=none"),
)
ENVIRONMENT = {FROZEN_SECONDS: "5", "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY": "4m"}
"""A low limit, and no help from Monarch's polling."""


def wait_for_both(run: TrainingRun) -> None:
    since = time.time()
    run.wait_for(OuterStep, lambda step: step.time > since and step.committed and step.participants == 2)


def test_frozen_lighthouse_and_replica_actor_are_restarted(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, *OPTIONS, environment=ENVIRONMENT) as run:
        wait_for_both(run)
        os.kill(run.lighthouse_pid(), signal.SIGSTOP)
        assert run.wait_for(LighthouseFailed, timeout=45).cause.startswith("it hung: no heartbeat for ")
        # Not both at once: the failure of one of two replicas replaces the lighthouse, frozen or not.
        os.kill(run.started(1).actor_pid, signal.SIGSTOP)
        replica = run.wait_for(ReplicaFailed, timeout=45)
        assert replica.cause.startswith("its replica actor died: it hung: no heartbeat for ")
        wait_for_both(run)
        assert [event.replica for event in run.events(ReplicaFailed)] == [1]
