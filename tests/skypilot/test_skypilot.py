"""Real SkyPilot on a real Kubernetes: ``make test-skypilot``."""

import json
import re
import time

import pytest
import tomlkit
import yaml

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import CheckpointSaved, HostsLent, Metrics, OuterStep, ReplicaFailed
from monarch_titan.launch.contracts import JobEnded, NoCapacity
from monarch_titan.launch.schedulers.skypilot import launch_cause, launch_error
from tests.support import ROOT
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.kubernetes import obstacle
from tests.support.clusters.network import SWITCH, address
from tests.support.clusters.skypilot import IMAGE, skypilot
from tests.support.runs.harness import PEER_WAITS, SMALL, TrainingRun

sky = pytest.importorskip("sky", reason="make test-skypilot installs it")

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1800)]

PAGE = (ROOT / "docs/reference/clusters.md").read_text(encoding="utf-8").partition("## SkyPilot")[2]
OPTIONS = (
    *("monarch.scheduler=skypilot", f"monarch.controller_address={address()}"),
    *("monarch.skypilot.infra=k8s", "monarch.skypilot.task=task.yaml"),
)
CALLBACK = """
import monarch_titan as mt

class Found(mt.Callback):
    def on_step(self):
        self.log(found=1)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    if reason := obstacle():
        pytest.skip(reason)
    with skypilot(tmp_path_factory.mktemp("sky"), 3) as started:
        yield started


@pytest.fixture
def folder(cluster, tmp_path):
    """A folder on the volume, with the page's task for small pods."""
    (folder := cluster.folder / "volume" / tmp_path.name).mkdir()
    task = yaml.safe_load(re.search(r"`(volumes: .*?)`", PAGE)[1].replace("/runs", str(folder.parent)))
    task |= {"resources": {"cpus": 0.5, "memory": 2}, "envs": {VARIABLE: "set"}}
    (folder / "task.yaml").write_text(json.dumps(task))
    return folder


@pytest.mark.parametrize(("hosts", "victim"), [(1, "head"), (2, "worker1")])
def test_page_trains_saves_at_an_eviction_and_heals_on_a_new_cluster(cluster, folder, hosts, victim):
    file = tomlkit.parse(re.search(r"```toml\n(.*?)```", PAGE, re.S)[1]).unwrap()
    file |= {"extends": str(SMALL), "dump_folder": str(folder / "run")}
    file["monarch"] |= {"num_replicas": 2, "controller_address": address(), "callbacks": ["mine.Found"]}
    file["monarch"]["hosts_per_replica"] = hosts
    file["monarch"]["skypilot"] |= {"accelerators": "", "image": f"docker:{IMAGE}"}
    (folder / "run.toml").write_text(tomlkit.dumps(file))
    (folder / "tests").symlink_to(ROOT / "tests")  # SkyPilot drops the image's PYTHONPATH
    (folder / "mine.py").write_text(CALLBACK)
    command = [*re.search(r"^monarch-titan train \S+", PAGE, re.M)[0].split(), PEER_WAITS, "checkpoint.interval=100000"]
    command += ["training.steps=100000", "fault_tolerance.sync_steps=4", "dataloader.batch_seconds=0.5"]
    with TrainingRun(folder, command=command, warm=False, namespace=SWITCH, environment=cluster.environment) as run:
        run.wait_for(OuterStep, lambda event: event.committed and event.participants == 2, 900)
        (pod,) = re.findall(rf"\S+-replica1-\S+-{victim}\b", cluster.kubectl("get", "pods"))
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        url, evicted = f"/api/v1/namespaces/default/pods/{pod}/eviction", time.time()
        cluster.kubectl("create", "--raw", url, "-f", "-", text=json.dumps(eviction))
        failed = run.wait_for(ReplicaFailed)
        assert failed.replica == 1 and "the job was stopped" in failed.cause
        assert {event.replica for event in run.events(CheckpointSaved) if evicted < event.time < failed.time} == {0, 1}
        again = run.wait_for(HostsLent, lambda event: event.time > failed.time, 900)
        run.wait_for(OuterStep, lambda event: event.time > again.time + 15 and event.committed and event.replica == 1)
        run.process.terminate()
        assert run.finish() == 128 + 15, run.terminal()
    run.assert_healed_like_peers()
    assert len({event.number for event in run.events(HostsLent)}) == 3 and run.verdict().healthy
    assert {event.replica for event in run.events(Metrics) if "found" in event.values} == {0, 1}
    assert cluster.items("pods", "default") == []


def test_contract(cluster, folder):
    options = *OPTIONS, f"monarch.skypilot.image=docker:{IMAGE}"
    commands = {"preempt": "kubectl delete pods --all --wait=false", "jobs": "kubectl get pods -o name"}
    site = Site(options=options, hosts=2, names=("node0", "node1", "node2"), seconds=1200, **commands)
    check_contract(folder, site, namespace=SWITCH, environment=cluster.environment)


def test_wrong_image_ends_the_run_with_the_reason(cluster, folder):
    options = *OPTIONS, "monarch.skypilot.image=docker:localhost/typo:1", "monarch.num_replicas=1"
    with TrainingRun(folder, *options, warm=False, namespace=SWITCH, environment=cluster.environment) as run:
        assert run.finish(300) == 1, run.terminal()
    (failed,) = run.events(ReplicaFailed)
    assert 'image "localhost/typo:1" is not present' in failed.cause
    assert cluster.items("pods", "default") == []


def unavailable(*history):
    return sky.exceptions.ResourcesUnavailableError("no MI300X", failover_history=list(history))


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (unavailable(unavailable()), NoCapacity),
        (unavailable(), LaunchError),
        (sky.exceptions.NotSupportedError("volumes"), LaunchError),
        (sky.exceptions.ApiServerConnectionError("refused"), NoCapacity),
        (RuntimeError("ssh failed"), JobEnded),
    ],
)
def test_errors_of_a_launch_are_temporary_or_permanent(error, kind):
    assert launch_error(error) is kind


def test_cause_of_a_failed_command_is_its_last_line():
    error = sky.exceptions.CommandError(1, "mkdir x", "Failed to run", "+ exit 1\n\x1b[31mno Ray.\x1b[0m\n")
    assert launch_cause(error) == "CommandError: Command mkdir x failed with return code 1. (no Ray)"
