"""Runs on a real Kubernetes, at the restricted Pod Security level and with the Role that ``manifests`` prints."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.events import (
    HostsLent,
    ReplicaFailed,
    ReplicaState,
    Resumed,
    RunFinished,
    Step,
)
from tests.simulators.monarch_operator import operator
from tests.support import ROOT
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.kubernetes import IMAGE, kubernetes, obstacle
from tests.support.clusters.network import SWITCH, address
from tests.support.runs.harness import SMALL, TrainingRun

pytestmark = [pytest.mark.integration, pytest.mark.kubernetes, pytest.mark.skipif(bool(obstacle()), reason=obstacle())]

(RESTRICTED,) = (
    block
    for block in re.findall(
        r"```yaml\n(.*?)```", (ROOT / "docs/reference/kubernetes.md").read_text(encoding="utf-8"), re.S
    )
    if "runAsNonRoot" in block
)

WAIT = """
import asyncio, json, sys
from monarch_titan.launch.schedulers.kubernetes import KubernetesScheduler, Options

async def reason(options, command, expected):
    scheduler, job, said = KubernetesScheduler(Options(**options), "run"), None, ""
    try:
        job = await scheduler.submit("replica0-1", 1, command)
        for _ in range(300):
            if expected in (said := "waits: " + await scheduler.pending_reason(job)):
                break
            await asyncio.sleep(0.2)
    except Exception as error:
        said = f"{type(error).__name__}: {error}"
    if job:
        await scheduler.cancel(job)
    return said

print(asyncio.run(reason(*json.loads(sys.argv[1]))))
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with kubernetes(tmp_path_factory.mktemp("kubernetes"), 4) as started:
        yield started


@pytest.fixture
def namespace(cluster, tmp_path):
    cluster.add_namespace(name := re.sub(r"[^a-z0-9]", "-", tmp_path.name.lower()), tmp_path / "volume")
    (tmp_path / "pod.yaml").write_text(RESTRICTED)
    return name


SECRET = "  volumes: [{name: key, secret: {secretName: absent}}]\n"
CASES = {
    "module": (
        {},
        "",
        ["python", "-m", "absent"],
        "LaunchError: .* on node.: host has ended: Error, .*No module named",
    ),
    "memory": ({"resources": {"memory": "30Mi"}}, "", ["python", "-c", "b'1' * 10**9"], "LaunchError: .*OOMKilled"),
    "image": ({"image": "Invalid"}, "", ["python"], "LaunchError: .*cannot start: InvalidImageName"),
    "volume": ({}, SECRET, ["python"], 'waits: MountVolume.SetUp failed for volume "key" : secret "absent" not found'),
    "typo": ({}, "  nodeselector: {a: b}\n", ["python"], "LaunchError: .*nodeselector"),
    "namespace": ({"namespace": "nosuch"}, "", ["python"], 'LaunchError: Kubernetes: namespaces "nosuch" not found'),
    "security": ({"template": ""}, "", ["python"], "waits: Error creating: a pod is forbidden: violates PodSecurity"),
}


@pytest.mark.parametrize("case", CASES)
def test_job_that_cannot_start_gives_the_reason_of_kubernetes(cluster, namespace, tmp_path, case):
    changes, more, command, expected = CASES[case]
    mount = "    volumeMounts: [{name: key, mountPath: /key}]\n".replace("    ", "      ", 1) if more == SECRET else ""
    (template := tmp_path / "pod.yaml").write_text(RESTRICTED + mount + more)
    options = {"namespace": namespace, "image": IMAGE, "template": str(template)} | changes
    program = [sys.executable, "-c", WAIT, json.dumps([options, command, expected])]
    environment = cluster.environment | {"PYTHONPATH": str(ROOT)}
    said = subprocess.check_output(["nsenter", f"--net=/run/netns/{SWITCH}", *program], env=environment, timeout=180)
    assert re.match(expected, said.decode()), said
    assert cluster.items("jobs", namespace) == []


def pod_site(cluster, tmp_path, namespace, *options, **fields):
    """Return a site whose pods run as root in a new namespace, with the template in ``pod.yaml``."""
    cluster.kubectl("create", "namespace", namespace)
    container = {"name": "host", "image": IMAGE, "env": [{"name": VARIABLE, "value": "set"}]}
    container["volumeMounts"] = [{"name": "runs", "mountPath": str(tmp_path)}]
    spec = {"containers": [container], "volumes": [{"name": "runs", "hostPath": {"path": str(tmp_path)}}]}
    (tmp_path / "pod.yaml").write_text(json.dumps({"spec": spec}))
    return Site(
        options=(f"monarch.controller_address={address()}", *options),
        preempt=f"kubectl -n {namespace} delete pods --all --wait=false",
        jobs=f"kubectl -n {namespace} get jobs,statefulsets,pods -o name",
        hosts=2,
        **fields,
    )


@pytest.mark.ci
def test_contract(cluster, tmp_path):
    options = "monarch.scheduler=kubernetes", "monarch.kubernetes={namespace:contract,template:pod.yaml}"
    site = pod_site(cluster, tmp_path, "contract", *options, names=("node0", "node1", "node2", "node3"))
    check_contract(tmp_path, site, namespace=SWITCH, environment=cluster.environment)


def test_contract_with_the_kubernetes_job_of_monarch(cluster, tmp_path):
    options = "monarch.scheduler=monarch", "monarch.job={factory:kubernetes_job.make,python:python}"
    site = pod_site(cluster, tmp_path, "train", *options)
    shutil.copy(ROOT / "docs/kubernetes_job.py", tmp_path)
    named = "unshare", "--uts", "sh", "-c", f'hostname {address()} && exec "$@"', "sh"  # Monarch resolves its name
    with operator(cluster, "train"):
        check_contract(tmp_path, site, *named, namespace=SWITCH, environment=cluster.environment)
    (policy,) = cluster.items("networkpolicies", "train")
    own_pods = policy["spec"]["podSelector"]
    assert policy["spec"]["ingress"] == [
        {"from": [{"podSelector": own_pods}, {"ipBlock": {"cidr": f"{address()}/32"}}]}
    ]


class PodRun(TrainingRun):
    """A run whose controller is a pod, after the commands of docs/guide/kubernetes.md."""

    def __init__(self, cluster, namespace: str, folder: Path, capsys, *options: str) -> None:
        super().__init__(folder / "volume")
        self.cluster, self.name = cluster, namespace
        settings = {"namespace": namespace, "image": IMAGE, "pvc": "runs", "storage": "2Ti"}
        settings |= {"template": folder / "pod.yaml", "controller_resources": "{cpu:1,memory:4Gi}"}
        arguments = ["manifests", str(SMALL), "dump_folder=/runs/run", "monarch.num_replicas=2", *options]
        arguments += [f"monarch.kubernetes.{name}={value}" for name, value in settings.items()]
        for flags in (["--storage"], []):
            assert (
                main([*arguments, "dataloader.record=/runs", "dataloader.events=/runs/run/events.jsonl", *flags]) == 0
            )
            self.manifests = capsys.readouterr().out
            self.applied = cluster.kubectl("apply", "-f", "-", text=self.manifests)

    def until(self, kind, when=lambda _: True, seconds: float = 300):
        deadline = time.monotonic() + seconds
        while not (found := [event for event in self.events(kind) if when(event)]):
            assert time.monotonic() < deadline, self.cluster.kubectl(
                "logs", "-n", self.name, "-l", "job-name", "--tail=30"
            )
            time.sleep(0.5)
        return found[0]

    def replica_jobs(self) -> list[str]:
        return [name for job in self.cluster.items("jobs", self.name) if "replica" in (name := job["metadata"]["name"])]


@pytest.mark.timeout(900)
def test_run_goes_on_when_the_node_of_a_replica_dies_and_then_that_of_the_controller(
    cluster, namespace, tmp_path, capsys
):
    """It is the last test, because the nodes stay dead."""
    options = "training.steps=100000", "dataloader.batch_seconds=0.5", "fault_tolerance.sync_steps=4"
    run = PodRun(cluster, namespace, tmp_path, capsys, *options, "monarch.kubernetes.resources={cpu:1,memory:6Gi}")
    page = (ROOT / "docs/guide/kubernetes.md").read_text(encoding="utf-8")
    (created,) = re.findall(r"^job.batch/\S+", run.applied, re.M)
    cluster.kubectl("-n", namespace, *re.search(r"train (wait .*) job/JOB +#", page)[1].split(), created)
    cluster.kubectl("-n", namespace, "logs", created)
    for replica in range(2):
        run.until(Step, lambda event, replica=replica: event.replica == replica and event.step > 4)
    (controller,) = (pod for pod in cluster.items("pods", namespace) if "replica" not in pod["metadata"]["name"])
    nodes = {event.job: event.hosts[0] for event in run.events(HostsLent)}
    job, node = next(pair for pair in nodes.items() if pair[1] != controller["spec"]["nodeName"])
    cluster.crash(node)
    died = time.time()
    again = run.until(HostsLent, lambda event: event.job == job and event.time > died)
    run.until(Step, lambda event: f"replica{event.replica}" == job and event.time > again.time)
    assert again.hosts != [node] and [f"replica{event.replica}" for event in run.events(ReplicaFailed)] == [job]
    healed = run.until(ReplicaState, lambda event: f"replica{event.replica}" == job and event.time > again.time)
    run.until(ReplicaState, lambda event: event.outer_step > healed.outer_step)
    run.assert_healed_like_peers()
    cluster.crash(controller["spec"]["nodeName"])
    died, owner = time.time(), f"job/{controller['metadata']['labels']['job-name']}"
    resumed = run.until(Resumed)
    run.until(Step, lambda event: event.time > resumed.time and event.step > resumed.step > 4)
    assert resumed.time - died < 240, "Kubernetes itself takes 80 s to give up a node"
    (successor,) = (
        pod["metadata"]["name"]
        for pod in cluster.items("pods", namespace)
        if "replica" not in pod["metadata"]["name"] and pod["metadata"]["name"] != controller["metadata"]["name"]
    )
    cluster.kubectl("exec", "-n", namespace, successor, "--", "monarch-titan", "stop", "/runs/run")
    cluster.kubectl("wait", "-n", namespace, "--for=condition=SuccessCriteriaMet", "--timeout=170s", owner)
    assert run.events(RunFinished)[-1].status == "interrupted"
    assert run.replica_jobs() == []
