"""Kubernetes: an indexed Job for each replica.

Indexed Jobs need no operator, and Kueue can queue them.
"""

from __future__ import annotations

import functools
import os
import re
import time
from collections.abc import Sequence
from typing import Any, TypeVar

import yaml

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.tasks import run_in_thread
from monarch_titan.control.timeouts import COMMAND_SECONDS, CONTAINER_RETRY_SECONDS
from monarch_titan.launch.contracts import HOST_NAME, CommandFailed, JobEnded, with_image_python
from monarch_titan.launch.yaml_file import read_mapping
from monarch_titan.options.schedulers import Kubernetes as Options

T = TypeVar("T")

PERMANENT_REASONS = {"ErrImageNeverPull", "InvalidImageName"}
"""Reasons for a waiting container that further waiting does not resolve."""

RETRIED_REASONS = {
    *("CreateContainerConfigError", "CreateContainerError", "RunContainerError"),
    *("ErrImagePull", "ImagePullBackOff"),
}
"""Errors that a slow registry or a busy node also causes. They are permanent after ``CONTAINER_RETRY_SECONDS``."""

TEMPORARY_ERRORS = (408, 409, 429)
"""HTTP client errors that are worth a retry."""

SHARED_MEMORY = "/dev/shm"
"""Shared memory of a pod. Its default of 64 MiB is too small for NCCL, RCCL and dataloader workers."""

LABELS = {"app.kubernetes.io/name": "monarch-titan"}
"""Labels of every pod of every run."""

RUN_LABEL, RUN_VARIABLE = "monarch-titan/run", "MONARCH_TITAN_KUBERNETES_RUN"
"""The label of all objects of a run whose controller is a Job, and the controller's variable with its value."""


class Kubernetes:
    """Creates Jobs through the Kubernetes API.

    Args:
        run: name of the run, the prefix of its Job names.
        api: API client; by default it uses the pod's service account or the user's kubeconfig.
    """

    def __init__(self, options: Options, run: str, api: Any = None) -> None:
        self._options, self._run, self._client = options, label(run), api
        self._failing_since: dict[str, float] = {}
        """Job -> time at which one of its containers first failed to start."""

    @functools.cached_property
    def requests_gpus(self) -> bool:
        return any(re.search(r"gpu|/mig-", name) for name in pod_resources(self._options))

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
            timeouts = COMMAND_SECONDS, COMMAND_SECONDS
            return getattr(jobs if "_job" in method else pods, method)(*arguments, **fields, _request_timeout=timeouts)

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
            raise (LaunchError if permanent and "exceeded quota" not in message else CommandFailed)(message) from error

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        manifest = self.manifest(name, hosts, command, exclude)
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
            # The hostname label need not be the node's name. A field selector takes only one value.
            fields = [{"key": "metadata.name", "operator": "NotIn", "values": [host]} for host in exclude]
            preference = {"weight": 100, "preference": {"matchFields": fields}}
            affinity = pod.setdefault("affinity", {}).setdefault("nodeAffinity", {})
            affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", []).append(preference)
        pod |= {"restartPolicy": "Never", "automountServiceAccountToken": False}
        labels = {**LABELS, "app.kubernetes.io/instance": job}
        if run := os.environ.get(RUN_VARIABLE):
            labels[RUN_LABEL] = run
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
        if not pods:
            return await self._no_pods_reason(job)
        return self._container_error(job, pods) or next(filter(None, map(_pod_pending_reason, pods)), "")

    def _container_error(self, job: str, pods: Sequence[Any]) -> str:
        """Return why a container fails to start, or "". Raises LaunchError if the error is permanent."""
        for pod in pods:
            for container in [*(pod.status.init_container_statuses or []), *(pod.status.container_statuses or [])]:
                waiting = container.state and container.state.waiting
                if not waiting or waiting.reason not in PERMANENT_REASONS | RETRIED_REASONS:
                    continue
                message = f"pod {pod.metadata.name} cannot start: {waiting.reason}: {waiting.message}"
                since = self._failing_since.setdefault(job, time.monotonic())
                if waiting.reason in PERMANENT_REASONS or time.monotonic() - since >= CONTAINER_RETRY_SECONDS:
                    raise LaunchError(message)
                return message
        return ""

    async def _no_pods_reason(self, job: str) -> str:
        """Return why a Job has no pods, such as an exhausted quota."""
        selector = {"field_selector": f"involvedObject.name={job}"}
        events = (await self._call("list_namespaced_event", self._options.namespace, **selector)).items
        refusals = [event for event in events if event.reason == "FailedCreate"]
        return max(refusals, key=_last_seen).message if refusals else "its pods are being created"

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        self._failing_since.pop(job, None)
        try:
            await self._call("delete_namespaced_job", job, self._options.namespace, propagation_policy="Background")
        except JobEnded:
            return

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return yaml.safe_dump(self.manifest(name, hosts, command), sort_keys=False)


def pod_template(options: Options) -> dict[str, Any]:
    """Build the template of all pods of a run: the user's template, overridden by the options."""
    template = read_mapping(options.template, "monarch.kubernetes.template", "a pod template")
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


def pod_resources(options: Options) -> set[str]:
    """Return the names of the resources that a replica's pods request or limit."""
    resources = pod_template(options)["spec"]["containers"][0].get("resources") or {}
    amounts = (resources.get("requests") or {}) | (resources.get("limits") or {})
    return {name for name, amount in amounts.items() if str(amount) != "0"}


def label(text: str) -> str:
    """Convert text to a valid Kubernetes object name."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:40].rstrip("-") or "run"


def _last_seen(event: Any) -> float:
    """Return when an event last occurred. The API lists events in no particular order."""
    seen = event.last_timestamp or event.event_time or event.metadata.creation_timestamp
    return seen.timestamp()


def _pod_pending_reason(pod: Any) -> str:
    """Return why a pod is pending, or "" if it is running."""
    for condition in pod.status.conditions or []:
        if condition.type == "PodScheduled" and condition.status == "False":
            return f"{condition.reason}: {condition.message}"
    return "" if pod.status.phase == "Running" else "its pods are starting"
