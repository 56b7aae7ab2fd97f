"""Manifests are what Kubernetes takes."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace

import kubernetes_validate
import pytest
import yaml

from monarch_titan.cli import main
from monarch_titan.launch.kubernetes import Kubernetes, label
from monarch_titan.options.schedulers import Kubernetes as Options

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
    job = Kubernetes(options, "My run").manifest("replica0", 2, ["python", "-m", "x"])
    kubernetes_validate.validate(job, VERSION, strict=True)
    assert job["metadata"]["name"] == "my-run-replica0"
    assert job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "research"
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "ours:1" and container["env"][0] == {"name": "A", "value": "b"}
    assert container["resources"] == {"limits": {"amd.com/gpu": "8"}}
    assert {mount["mountPath"] for mount in container["volumeMounts"]} == {"/runs", "/dev/shm"}
    assert job["spec"]["template"]["spec"]["tolerations"]


def test_render_prints_all_that_a_run_needs(tmp_path, capsys, options):
    section = "\n".join(f"{key} = {json.dumps(getattr(options, key))}" for key in ("namespace", "image", "pvc"))
    file = tmp_path / "run.toml"
    file.write_text(
        '[torchtitan]\nmodule = "monarch_titan"\nconfig = "llama3_debug_diloco"\n'
        f'[monarch.kubernetes]\n{section}\nstorage = "2Ti"\n'
    )
    assert main(["manifests", str(file), "dump_folder=/runs/mine"]) == 0
    made = [*yaml.safe_load_all(capsys.readouterr().out)]
    for manifest in made:
        kubernetes_validate.validate(manifest, VERSION, strict=True)
    by_kind = {manifest["kind"]: manifest for manifest in made}
    assert by_kind["PersistentVolumeClaim"]["metadata"]["name"] == "runs"
    assert 'scheduler = "kubernetes"' in by_kind["ConfigMap"]["data"]["run.toml"]
    assert [rule["verbs"] for rule in by_kind["Role"]["rules"]] == [["create", "get", "delete"], ["list"]]


def test_quota_that_is_used_up_is_told_and_waited_for(options):
    of_job = SimpleNamespace(status=None, spec=SimpleNamespace(suspend=False))
    refused = SimpleNamespace(reason="FailedCreate", message="forbidden: exceeded quota: gpus")
    answers = {"read_namespaced_job": of_job, "list_namespaced_pod": [], "list_namespaced_event": [refused]}

    class Known(Kubernetes):
        async def _call(self, of, *arguments, **more):
            answer = answers[of]
            return SimpleNamespace(items=answer) if isinstance(answer, list) else answer

    assert asyncio.run(Known(options, "run").pending_reason("job")) == "forbidden: exceeded quota: gpus"


@pytest.mark.parametrize(("text", "name"), [("Llama 3_8B", "llama-3-8b"), ("--", "run"), ("a" * 60, "a" * 40)])
def test_names_are_those_of_objects(text, name):
    assert label(text) == name
