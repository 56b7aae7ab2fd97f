"""Kubernetes: an indexed Job for each replica, and the manifests that run the controller in the cluster.

Indexed Jobs need no operator, and Kueue can queue them.
"""

from __future__ import annotations

import functools
import re
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar

import yaml

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.tasks import run_in_thread
from monarch_titan.launch.contracts import HOST_NAME, CommandFailed, JobEnded, with_image_python
from monarch_titan.options.schedulers import Kubernetes as Options

T = TypeVar("T")

PERMANENT_REASONS = {
    *("CreateContainerConfigError", "CreateContainerError", "ImagePullBackOff", "InvalidImageName"),
    "RunContainerError",
}
"""Reasons for a waiting container that further waiting does not resolve."""

TEMPORARY_ERRORS = (408, 409, 429)
"""HTTP client errors that are worth a retry."""

SHARED_MEMORY = "/dev/shm"
"""Shared memory of a pod. Its default of 64 MiB is too small for NCCL, RCCL and dataloader workers."""

LABELS = {"app.kubernetes.io/name": "monarch-titan"}
"""Labels of every pod of every run."""

CONFIG_PATH = "/config/run.toml"

CONFIG_ERROR_CODE = 2
"""Exit code of ``train`` for errors that a retry would repeat."""


class Kubernetes:
    """Creates Jobs through the Kubernetes API.

    Args:
        run: name of the run, the prefix of its Job names.
        api: API client; by default it uses the pod's service account or the user's kubeconfig.
    """

    def __init__(self, options: Options, run: str, api: Any = None) -> None:
        self._options, self._run, self._client = options, label(run), api

    @functools.cached_property
    def requests_gpus(self) -> bool:
        limits = pod_template(self._options)["spec"]["containers"][0].get("resources", {}).get("limits", {})
        return any("gpu" in name and str(count) != "0" for name, count in limits.items())

    @functools.cached_property
    def _api(self) -> tuple[Any, Any]:
        """API clients for Jobs and for pods."""
        from kubernetes import client, config

        if self._client is None:
            try:
                config.load_incluster_config()
            except config.ConfigException:
                config.load_kube_config()
        return client.BatchV1Api(self._client), client.CoreV1Api(self._client)

    async def _call(self, method: str, *arguments: Any, **fields: Any) -> Any:
        """Call the API. Raises JobEnded for 404, CommandFailed for a temporary error and LaunchError otherwise."""
        from kubernetes.client.exceptions import ApiException
        from urllib3.exceptions import HTTPError

        def call() -> Any:
            jobs, pods = self._api
            return getattr(jobs if "_job" in method else pods, method)(*arguments, **fields)

        try:
            return await run_in_thread(call)
        except HTTPError as error:
            raise CommandFailed(f"Kubernetes does not answer: {type(error).__name__}") from error
        except ApiException as error:
            match = re.search(r'"message":\s*"((?:[^"\\]|\\.)*)"', str(error.body))
            message = f"Kubernetes: {match[1] if match else error.reason}"
            if error.status == 404:
                raise JobEnded(message) from error
            permanent = 400 <= (error.status or 0) < 500 and error.status not in TEMPORARY_ERRORS
            raise (LaunchError if permanent else CommandFailed)(message) from error

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        manifest = self.manifest(f"{name}-{secrets.token_hex(3)}", hosts, command, exclude)
        await self._call("create_namespaced_job", self._options.namespace, manifest)
        return manifest["metadata"]["name"]

    def manifest(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> dict[str, Any]:
        """Build the Job that runs a command on ``hosts`` hosts."""
        options, job = self._options, f"{self._run}-{label(name)}"
        template = pod_template(options)
        pod = template["spec"]
        pod["containers"][0] |= {"name": "host", "command": with_image_python(command)}
        node = {"name": HOST_NAME, "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
        pod["containers"][0].setdefault("env", []).append(node)
        mounts = pod["containers"][0].setdefault("volumeMounts", [])
        if all(mount["mountPath"] != SHARED_MEMORY for mount in mounts):
            mounts.append({"name": "shared-memory", "mountPath": SHARED_MEMORY})
            pod.setdefault("volumes", []).append({"name": "shared-memory", "emptyDir": {"medium": "Memory"}})
        if exclude:
            expression = {"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [*exclude]}
            preference = {"weight": 100, "preference": {"matchExpressions": [expression]}}
            affinity = pod.setdefault("affinity", {}).setdefault("nodeAffinity", {})
            affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", []).append(preference)
        pod |= {"restartPolicy": "Never", "automountServiceAccountToken": False}
        labels = {**LABELS, "app.kubernetes.io/instance": job}
        template["metadata"]["labels"] |= labels
        queue = {"kueue.x-k8s.io/queue-name": options.kueue_queue} if options.kueue_queue else {}
        return {
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": job, "namespace": options.namespace, "labels": labels | queue},
            "spec": {
                "completionMode": "Indexed",
                "completions": hosts,
                "parallelism": hosts,
                "backoffLimit": 0,  # the controller submits a new Job instead
                "ttlSecondsAfterFinished": 3600,
                "template": template,
            },
        }

    async def pending_reason(self, job: str) -> str:
        resource = await self._call("read_namespaced_job", job, self._options.namespace)
        for condition in (resource.status and resource.status.conditions) or []:
            if condition.type in ("Failed", "Complete") and condition.status == "True":
                raise JobEnded(f"Kubernetes job {job} has ended: {condition.reason or condition.type}")
        if resource.spec.suspend:
            return "it is suspended, for example until Kueue has quota"
        select = {"label_selector": f"app.kubernetes.io/instance={job}"}
        pods = (await self._call("list_namespaced_pod", self._options.namespace, **select)).items
        return next(filter(None, map(_pod_pending_reason, pods)), "") if pods else await self._no_pods_reason(job)

    async def _no_pods_reason(self, job: str) -> str:
        """Return why a Job has no pods, such as an exhausted quota."""
        selector = {"field_selector": f"involvedObject.name={job}"}
        events = (await self._call("list_namespaced_event", self._options.namespace, **selector)).items
        messages = [event.message for event in events if event.reason == "FailedCreate"]
        return messages[-1] if messages else "its pods are being created"

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        try:
            await self._call("delete_namespaced_job", job, self._options.namespace, propagation_policy="Background")
        except JobEnded:
            return

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return yaml.safe_dump(self.manifest(name, hosts, command), sort_keys=False)


def pod_template(options: Options) -> dict[str, Any]:
    """Build the template of all pods of a run: the user's template, overridden by the options."""
    template = yaml.safe_load(Path(options.template).read_text(encoding="utf-8")) if options.template else {}
    template.setdefault("metadata", {}).setdefault("labels", {})
    (container, *_) = template.setdefault("spec", {}).setdefault("containers", [{}])
    if options.image:
        container["image"] = options.image
    if options.resources:
        container.setdefault("resources", {}).setdefault("limits", {}).update(options.resources)
    if options.pvc:
        claim = {"name": "run", "persistentVolumeClaim": {"claimName": options.pvc}}
        template["spec"].setdefault("volumes", []).append(claim)
        container.setdefault("volumeMounts", []).append({"name": "run", "mountPath": options.mount})
    return template


def label(text: str) -> str:
    """Convert text to a valid Kubernetes object name."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:40].rstrip("-") or "run"


def _pod_pending_reason(pod: Any) -> str:
    """Return why a pod is pending, or "" if it is running. Raises LaunchError if it can never start."""
    for container in pod.status.container_statuses or []:
        waiting = container.state and container.state.waiting
        if waiting and waiting.reason in PERMANENT_REASONS:
            raise LaunchError(f"pod {pod.metadata.name} cannot start: {waiting.reason}: {waiting.message}")
    for condition in pod.status.conditions or []:
        if condition.type == "PodScheduled" and condition.status == "False":
            return f"{condition.reason}: {condition.message}"
    return "" if pod.status.phase == "Running" else "its pods are starting"


def render(toml: str, options: Options, run: str) -> str:
    """Return the manifests for ``kubectl apply``: the controller's Job, its permissions and its configuration."""
    return yaml.safe_dump_all(_manifests(toml, options, label(run)), sort_keys=False)


def _manifests(toml: str, options: Options, run: str) -> list[dict[str, Any]]:
    def manifest(version: str, kind: str, **fields: Any) -> dict[str, Any]:
        metadata = {"name": run, "namespace": options.namespace, "labels": dict(LABELS)}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}

    rbac, jobs = "rbac.authorization.k8s.io", {"apiGroups": ["batch"], "resources": ["jobs"]}
    rules = [
        {**jobs, "verbs": ["create", "get", "delete"]},
        {"apiGroups": [""], "resources": ["pods", "events"], "verbs": ["list"]},
    ]
    account = {"kind": "ServiceAccount", "name": run, "namespace": options.namespace}
    ingress = {"from": [{"podSelector": {"matchLabels": dict(LABELS)}}]}
    policy = {"podSelector": {"matchLabels": dict(LABELS)}, "policyTypes": ["Ingress"], "ingress": [ingress]}
    manifests = [
        manifest("v1", "ServiceAccount"),
        manifest(f"{rbac}/v1", "Role", rules=rules),
        manifest(
            f"{rbac}/v1", "RoleBinding", subjects=[account], roleRef={"apiGroup": rbac, "kind": "Role", "name": run}
        ),
        manifest("v1", "ConfigMap", data={"run.toml": toml}),
        manifest("networking.k8s.io/v1", "NetworkPolicy", spec=policy),
        manifest("batch/v1", "Job", spec=_controller_job(options, run)),
    ]
    if options.storage:
        storage = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": options.storage}}}
        manifests.insert(0, manifest("v1", "PersistentVolumeClaim", spec=storage))
        manifests[0]["metadata"]["name"] = options.pvc
    return manifests


def _controller_job(options: Options, run: str) -> dict[str, Any]:
    template = pod_template(options)
    pod = template["spec"]
    container = pod["containers"][0]
    container |= {
        "name": "controller",
        "command": ["monarch-titan", "train", CONFIG_PATH],
        "resources": {"requests": {"cpu": "2", "memory": "8Gi"}},  # no GPU
    }
    container.setdefault("volumeMounts", []).append({"name": "config", "mountPath": CONFIG_PATH.rpartition("/")[0]})
    pod.setdefault("volumes", []).append({"name": "config", "configMap": {"name": run}})
    pod |= {"restartPolicy": "Never", "serviceAccountName": run}
    template["metadata"]["labels"] |= LABELS
    no_retry = {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [CONFIG_ERROR_CODE]}}
    return {"backoffLimit": 100, "podFailurePolicy": {"rules": [no_retry]}, "template": template}
