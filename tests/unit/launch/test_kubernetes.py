"""Manifests are what Kubernetes takes."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import kubernetes_validate
import pytest
import yaml
from kubernetes.client import (
    V1ContainerState,
    V1ContainerStateTerminated,
    V1ContainerStatus,
    V1ObjectMeta,
    V1Pod,
    V1PodSpec,
    V1PodStatus,
)
from kubernetes.client.exceptions import ApiException

from monarch_titan.cli.main import main
from monarch_titan.config.option_warnings import scheduler_notes
from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch.contracts import CommandFailed, JobEnded
from monarch_titan.launch.schedulers.controller_manifests import render
from monarch_titan.launch.schedulers.kubernetes import KubernetesScheduler, label
from monarch_titan.options.schedulers import Kubernetes as Options
from monarch_titan.options.sections import Monarch

VERSION = "1.32"


@pytest.fixture
def options(tmp_path):
    template = tmp_path / "pod.yaml"
    toleration = {"key": "amd.com/gpu", "operator": "Exists"}
    container = {"env": [{"name": "A", "value": "b"}], "image": "theirs"}
    template.write_text(yaml.safe_dump({"spec": {"tolerations": [toleration], "containers": [container]}}))
    more = {"image": "ours:1", "resources": {"amd.com/gpu": "8"}, "kueue_queue": "research", "pvc": "runs"}
    return Options(namespace="train", template=str(template), **more)


def test_a_replica_is_an_indexed_job(options):
    job = KubernetesScheduler(options, "My run").manifest("replica0", 2, ["python", "-m", "x"])
    kubernetes_validate.validate(job, VERSION, strict=True)
    assert job["metadata"]["name"] == "my-run-replica0"
    assert job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "research"
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "ours:1" and container["env"][0] == {"name": "A", "value": "b"}
    assert container["resources"] == {"limits": {"amd.com/gpu": "8"}}
    assert {mount["mountPath"] for mount in container["volumeMounts"]} == {"/runs", "/dev/shm"}
    assert job["spec"]["template"]["spec"]["tolerations"]


@pytest.fixture
def manifests(tmp_path, capsys, options):
    """A function that runs ``monarch-titan manifests``, validates its output and returns it by kind."""
    keys = ("namespace", "image", "pvc", "template")
    section = "\n".join(f"{key} = {json.dumps(getattr(options, key))}" for key in keys)
    file = tmp_path / "run.toml"
    file.write_text(
        'dump_folder = "/runs/mine"\n[torchtitan]\nmodule = "monarch_titan"\nconfig = "llama3_debug_diloco"\n'
        f'[monarch.kubernetes]\n{section}\nstorage = "2Ti"\n'
    )

    def run(*arguments):
        code, output = main(["manifests", str(file), *arguments]), capsys.readouterr()
        if code:
            return code, output.err
        documents = [*yaml.safe_load_all(output.out)]
        for manifest in documents:
            kubernetes_validate.validate(manifest, VERSION, strict=True)
        return {manifest["kind"]: manifest for manifest in documents}

    return run


def rendered(options, toml="", folder="/runs/mine"):
    return {manifest["kind"]: manifest for manifest in yaml.safe_load_all(render(toml, options, Path(folder)))}


def test_manifests_have_everything_but_the_volume(manifests):
    run = manifests("monarch.telemetry.prometheus=':9400'")
    assert [*run] == ["ServiceAccount", "Role", "RoleBinding", "ConfigMap", "NetworkPolicy", "Job"]
    assert 'scheduler = "kubernetes"' in run["ConfigMap"]["data"]["run.toml"]
    assert [rule["verbs"] for rule in run["Role"]["rules"]] == [["create", "get", "delete"], ["list"]]
    assert run["NetworkPolicy"]["spec"]["ingress"][1] == {"ports": [{"protocol": "TCP", "port": 9400}]}
    (claim,) = manifests("--storage").values()
    assert (claim["kind"], claim["metadata"]["name"]) == ("PersistentVolumeClaim", "runs")


@pytest.mark.parametrize(
    "arguments", ["storage='' --storage", "grace_seconds=-1", "template=absent.yaml", f"template={__file__}"]
)
def test_bad_option_of_the_manifests_is_one_line(manifests, arguments):
    code, error = manifests(*f"monarch.kubernetes.{arguments}".split())
    assert code == 2 and f"monarch.kubernetes.{arguments.partition('=')[0]} must" in error.splitlines()[-1]


def test_controller_has_time_to_save_and_is_replaced_when_its_node_dies(options):
    job = rendered(options)["Job"]["spec"]
    pod = job["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] == 3600
    assert "podFailurePolicy" not in job and job["backoffLimit"] == 10
    assert [toleration.get("tolerationSeconds") for toleration in pod["tolerations"]] == [30, 30, None]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_controller_gets_the_pod_template(options, encoding):
    text = Path(options.template).read_text(encoding="utf-8")
    Path(options.template).write_text(text, encoding=encoding, newline="\r\n")
    run = rendered(options)
    pod = run["Job"]["spec"]["template"]["spec"]
    assert pod["containers"][0]["command"][-1] == "monarch.kubernetes.template=/config/pod.yaml"
    assert pod["volumes"][-1]["configMap"]["name"] == run["ConfigMap"]["metadata"]["name"]
    assert run["ConfigMap"]["data"]["pod.yaml"] == text


def test_changed_configuration_is_a_new_job_and_another_folder_is_another_run(options):
    first = rendered(options)

    def renamed(run):
        return {kind for kind in run if run[kind]["metadata"]["name"] != first[kind]["metadata"]["name"]}

    assert not renamed(rendered(options))
    assert renamed(rendered(options, toml="training.steps = 9")) == {"Job", "ConfigMap"}
    assert renamed(rendered(options, folder="/runs/tuesday/mine")) == {*first}


def test_network_policy_covers_only_the_pods_of_its_run(options, monkeypatch):
    run = rendered(options)

    def covered(job):
        selector = run["NetworkPolicy"]["spec"]["podSelector"]["matchLabels"]
        return selector.items() <= job["spec"]["template"]["metadata"]["labels"].items()

    assert covered(run["Job"]) and not covered(KubernetesScheduler(options, "mine").manifest("replica0", 1, []))
    for variable in run["Job"]["spec"]["template"]["spec"]["containers"][0]["env"]:
        monkeypatch.setenv(variable["name"], variable.get("value", "from a label"))
    assert covered(KubernetesScheduler(options, "mine").manifest("replica0", 1, []))


def test_bad_nodes_are_avoided_by_their_names(options):
    job = KubernetesScheduler(options, "run").manifest("replica0", 1, [], exclude=["a", "b"])
    kubernetes_validate.validate(job, VERSION, strict=True)
    ((term,),) = job["spec"]["template"]["spec"]["affinity"]["nodeAffinity"].values()
    fields = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in "ab"]
    assert term["preference"] == {"matchFields": fields}


def scheduler_with(options, pods=(), events=()):
    """Return a scheduler whose API is a mock with one pending Job."""
    scheduler, api = KubernetesScheduler(options, "run"), Mock()
    scheduler._api = api, api
    api.read_namespaced_job.return_value = SimpleNamespace(status=None, spec=SimpleNamespace(suspend=False))
    api.list_namespaced_pod.return_value.items, api.list_namespaced_event.return_value.items = pods, events
    return scheduler


def test_newest_refusal_is_the_reason_for_waiting(options):
    events = [
        SimpleNamespace(reason="FailedCreate", message=message, last_timestamp=datetime.fromtimestamp(second, UTC))
        for second, message in ((1, "old"), (3, "exceeded quota: gpus"), (2, "old"))
    ]
    assert asyncio.run(scheduler_with(options, events=events).pending_reason("job")) == "exceeded quota: gpus"


@pytest.mark.parametrize(("reason", "error"), [("exceeded quota: jobs", CommandFailed), ("no access", LaunchError)])
def test_exhausted_quota_is_temporary_unlike_a_missing_permission(options, reason, error):
    scheduler = scheduler_with(options)
    scheduler._api[0].create_namespaced_job.side_effect = ApiException(status=403, reason=reason)
    with pytest.raises(error, match=reason):
        asyncio.run(scheduler.submit("replica0", 1, []))


def test_failing_image_pull_is_permanent_only_after_a_while(options, monkeypatch):
    container = Mock(state=Mock(terminated=None, waiting=Mock(reason="ImagePullBackOff", message="rate limit")))
    status = Mock(conditions=None, init_container_statuses=None, container_statuses=[container])
    scheduler = scheduler_with(options, [Mock(status=status, metadata=Mock(deletion_timestamp=None))])
    assert asyncio.run(scheduler.pending_reason("job")).endswith("ImagePullBackOff: rate limit")
    monkeypatch.setattr("monarch_titan.launch.schedulers.kubernetes.CONTAINER_RETRY_SECONDS", 1e-9)
    with pytest.raises(LaunchError, match="rate limit"):
        asyncio.run(scheduler.pending_reason("job"))


def test_reason_is_that_of_the_pod_that_ended_first(options):
    def pod(deleted=None, conditions=(), containers=()):
        status = Mock(conditions=conditions, init_container_statuses=None, container_statuses=containers)
        return Mock(status=status, metadata=Mock(deletion_timestamp=deleted))

    crashed = pod(containers=[Mock(state=Mock(terminated=Mock(exit_code=1, message="No module named a")))])
    evicted = pod("now", conditions=[Mock(type="DisruptionTarget", status="True", message="preempted")])
    for cause, error, reason in ((crashed, LaunchError, "No module named a"), (evicted, JobEnded, "preempted")):
        with pytest.raises(error, match=reason):
            asyncio.run(scheduler_with(options, [pod(deleted="now"), cause]).pending_reason("job"))


@pytest.mark.parametrize(("queue", "limit"), [("research", "backoffLimit"), ("", "backoffLimitPerIndex")])
def test_only_with_kueue_a_job_ends_with_any_of_its_pods(options, queue, limit):
    options.kueue_queue = queue
    spec = KubernetesScheduler(options, "run").manifest("replica0", 16, ["python"])["spec"]
    assert {key: value for key, value in spec.items() if key.startswith("backoff")} == {limit: 0}


def test_pod_that_has_vanished_between_two_polls_ends_the_wait(options):
    scheduler = scheduler_with(options)
    scheduler._api[0].read_namespaced_job.return_value.status = SimpleNamespace(conditions=None, failed_indexes="15")
    with pytest.raises(JobEnded, match="has lost its pod 15"):
        asyncio.run(scheduler.pending_reason("job"))


@pytest.mark.parametrize(
    ("reason", "index", "answer"),
    [
        ("OOMKilled", 1, "pod p on n has exceeded its memory limit (OOMKilled)"),
        ("OOMKilled", 0, ""),
        ("Error", 1, ""),
        (None, 1, None),
    ],
)
def test_only_the_pod_that_ran_out_of_memory_is_reported_so(options, reason, index, answer):
    end = reason and V1ContainerStateTerminated(exit_code=137, reason=reason)
    unused = {"image": "", "image_id": "", "ready": False, "restart_count": 0}
    container = V1ContainerStatus(name="host", state=V1ContainerState(terminated=end), **unused)
    metadata = V1ObjectMeta(name="p", annotations={"batch.kubernetes.io/job-completion-index": "1"})
    spec = V1PodSpec(containers=[], node_name="n")
    pod = V1Pod(metadata=metadata, spec=spec, status=V1PodStatus(container_statuses=[container]))
    assert asyncio.run(scheduler_with(options, [pod]).memory_kill("job", index)) == answer


def test_pods_without_cpu_and_memory_get_a_note(options):
    config = SimpleNamespace(monarch=Monarch(scheduler="kubernetes", kubernetes=options))
    assert "set cpu and memory" in scheduler_notes(config)[0]
    options.resources |= {"cpu": "96", "memory": "1Ti"}
    assert scheduler_notes(config) == []


@pytest.mark.parametrize(("text", "name"), [("Llama 3_8B", "llama-3-8b"), ("--", "run"), ("a" * 60, "a" * 40)])
def test_names_are_those_of_objects(text, name):
    assert label(text) == name


SETTINGS = (
    "{tolerations: , resourceClaims: [{name: g, resourceClaimName: g}], containers: [{args: [x], env: , image: a}]}"
)


@pytest.mark.parametrize(
    "text",
    [
        f"metadata:\nspec: {SETTINGS}",
        f"{{apiVersion: v1, kind: Pod, metadata: {{name: mine}}, spec: {SETTINGS}}}",
        f"{{apiVersion: v1, kind: PodTemplate, metadata: {{name: mine}}, template: {{spec: {SETTINGS}}}}}",
    ],
)
def test_template_may_be_a_whole_pod_and_the_controller_takes_no_claims(options, text):
    Path(options.template).write_text(text, encoding="utf-8")
    options.image, options.resources = "", {"nvidia.com/gpu": 8}
    replica, controller = (
        KubernetesScheduler(options, "run").manifest("replica0", 1, ["python"]),
        rendered(options)["Job"],
    )
    for job in (replica, controller):
        kubernetes_validate.validate(job, VERSION, strict=True)
        (container,) = job["spec"]["template"]["spec"]["containers"]
        assert container["image"] == "a" and "args" not in container
        assert ("resourceClaims" in job["spec"]["template"]["spec"]) == (job is replica)
        assert ("nvidia.com/gpu" in container["resources"]["limits"]) == (job is replica)


@pytest.mark.parametrize("text", ["kind: Job", "containers: []", "spec: 3", "spec: {containers: [a]}"])
def test_template_of_another_kind_is_one_line(manifests, options, text):
    Path(options.template).write_text(text, encoding="utf-8")
    code, error = manifests()
    assert code == 2 and "monarch.kubernetes.template must be a pod template" in error


@pytest.mark.parametrize(
    ("option", "rule"), [("dump_folder=outputs", "be below /runs"), ("monarch.kubernetes.pvc=''", "be on a volume")]
)
def test_folder_outside_the_volumes_is_refused(manifests, option, rule):
    code, error = manifests(option)
    assert code == 2 and f"dump_folder must {rule}" in error
