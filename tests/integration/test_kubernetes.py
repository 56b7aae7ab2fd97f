"""Runs on a real Kubernetes, at the restricted Pod Security level and with the Role that ``manifests`` prints."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.kubernetes import IMAGE, kubernetes, obstacle
from tests.support.clusters.network import SWITCH, address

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
