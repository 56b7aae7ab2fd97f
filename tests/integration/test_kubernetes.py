"""Replicas in Jobs of Kubernetes, as far as an API server in memory and pods on this machine go."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.control.events import ReplicaFailed, ReplicaStarted
from tests.integration.harness import TrainingRun
from tests.integration.kubernetes import MISSING, NAMESPACE, kubernetes

pytestmark = pytest.mark.integration

OPTIONS = (
    *("monarch.scheduler=kubernetes", "monarch.num_replicas=2", "fault_tolerance.sync_steps=5"),
    *(f"monarch.kubernetes.namespace={NAMESPACE}", "monarch.controller_address=127.0.0.1"),
)


def reaches(config: Path) -> dict[str, str]:
    return {"KUBECONFIG": str(config), "no_proxy": "127.0.0.1"}


def test_replicas_train_in_pods_and_heal_when_one_is_evicted(tmp_path: Path) -> None:
    with kubernetes(tmp_path) as (nodes, config):
        options = (*OPTIONS, "monarch.kubernetes.image=ours", "dataloader.batch_seconds=0.1", "training.steps=20")
        with TrainingRun(tmp_path, *options, environment=reaches(config)) as run:
            run.wait_for_step(1, 6)
            victim = next(name for name in nodes.running if "replica1" in name)
            nodes.running[victim][0].terminate()
            run.wait_for(ReplicaStarted, lambda event: event.attempt == 1)
            run.assert_ended_well(survivors=(0,))
        nodes.wait_until_idle()
    (failed,) = run.events(ReplicaFailed)
    assert failed.replica == 1 and "the job was stopped" in failed.cause


def test_image_that_cannot_be_pulled_is_one_line(tmp_path: Path) -> None:
    with kubernetes(tmp_path) as (_, config):
        options = (*OPTIONS, f"monarch.kubernetes.image={MISSING}")
        with TrainingRun(tmp_path, *options, environment=reaches(config)) as run:
            assert run.finish(60) == 1
    said = run.terminal().strip().splitlines()[-1]
    assert f'cannot start: ImagePullBackOff: Back-off pulling image "{MISSING}"' in said
