"""Replicas in Jobs of Kubernetes, as far as an API server in memory and pods on this machine go."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
import yaml

from monarch_titan.cli import main
from monarch_titan.control.events import HostsAwaited, ReplicaFailed, ReplicaStarted
from monarch_titan.control.requests import lock_folder
from tests.integration.harness import PEER_WAITS, SMALL, TrainingRun
from tests.integration.kubernetes import INVALID, MISSING, NAMESPACE, kubernetes

pytestmark = pytest.mark.integration

OPTIONS = (
    *("monarch.scheduler=kubernetes", "monarch.num_replicas=2", "fault_tolerance.sync_steps=5"),
    *(f"monarch.kubernetes.namespace={NAMESPACE}", "monarch.controller_address=127.0.0.1"),
)


def reaches(config: Path) -> dict[str, str]:
    return {"KUBECONFIG": str(config), "no_proxy": "127.0.0.1"}


def test_replicas_train_in_pods_and_heal_when_one_is_evicted(tmp_path: Path) -> None:
    with kubernetes(tmp_path) as (nodes, config):
        options = (*OPTIONS, "monarch.kubernetes.image=ours", "dataloader.batch_seconds=0.1")
        options += (PEER_WAITS, "training.steps=80")  # the pod trains on for some seconds after its SIGTERM
        with TrainingRun(tmp_path, *options, environment=reaches(config)) as run:
            run.wait_for_step(1, 6)
            victim = next(name for name in nodes.running if "replica1" in name)
            nodes.running[victim][0].terminate()
            run.wait_for(ReplicaStarted, lambda event: event.attempt == 1)
            run.assert_ended_well(survivors=(0,))
        nodes.wait_until_idle()
    (failed,) = run.events(ReplicaFailed)
    assert failed.replica == 1 and "the job was stopped" in failed.cause


def test_invalid_image_name_is_one_line(tmp_path: Path) -> None:
    with kubernetes(tmp_path) as (_, config):
        options = (*OPTIONS, f"monarch.kubernetes.image={INVALID}")
        with TrainingRun(tmp_path, *options, environment=reaches(config)) as run:
            assert run.finish(60) == 1
    said = run.terminal().strip().splitlines()[-1]
    assert f'cannot start: InvalidImageName: cannot pull "{INVALID}"' in said


def test_controller_job_waits_for_the_lock_and_completes_after_stop(tmp_path: Path, capsys) -> None:
    folder, file = tmp_path / "run", tmp_path / "run.toml"
    folder.mkdir()
    assert main(["manifests", str(SMALL), *OPTIONS, f"monarch.kubernetes.image={MISSING}"]) == 0
    manifests = {manifest["kind"]: manifest for manifest in yaml.safe_load_all(capsys.readouterr().out)}
    file.write_text(manifests["ConfigMap"]["data"]["run.toml"])
    (container,) = manifests["Job"]["spec"]["template"]["spec"]["containers"]
    environment = {variable["name"]: variable["value"] for variable in container["env"]}
    with kubernetes(tmp_path) as (nodes, config), contextlib.ExitStack() as predecessor:
        predecessor.enter_context(lock_folder(folder))
        with TrainingRun(tmp_path, config=file, environment=environment | reaches(config)) as run:
            run.wait_until(lambda: "for another controller to release" in run.terminal())
            assert not run.events()
            predecessor.close()
            run.wait_until(lambda: sum("ImagePullBackOff" in event.reason for event in run.events(HostsAwaited)) >= 2)
            assert main(["stop", str(folder)]) == 0
            assert run.finish(120) == 0, run.terminal()
        nodes.wait_until_idle()
