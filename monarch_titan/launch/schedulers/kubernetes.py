"""Kubernetes: an indexed Job for each replica.

Indexed Jobs need no operator, and Kueue can queue them.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import json
import os
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from monarch_titan.control.contracts import LaunchError
from monarch_titan.errors import ConfigError, message_of
from monarch_titan.launch.contracts import HOST_NAME, CommandFailed, JobEnded, job_owner, with_image_python
from monarch_titan.launch.schedulers.yaml_file import read_mapping, without_empty
from monarch_titan.options.schedulers import Kubernetes as Options
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import COMMAND_SECONDS, CONTAINER_RETRY_SECONDS, DEAD_NODE_SECONDS

TOKEN = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")

DEAD_NODE_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")

POD_KEYS = ("metadata", "spec")

CONTAINER = "host"
"""The name of the agent's container."""

POD_INDEX = "batch.kubernetes.io/job-completion-index"

OOM_KILLED = "OOMKilled"

STOPPED = (128 + 9, 128 + 15)
"""Exit codes of a container that was told to end."""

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

RUN_LABEL = "monarch-titan/run"
"""The label of all objects of a run whose controller is a Job."""
JOB_VARIABLE = "MONARCH_TITAN_KUBERNETES_JOB"
"""Has the uid of the controller's Job, which is the same in each pod that the Job starts."""
RUN_VARIABLE = "MONARCH_TITAN_KUBERNETES_RUN"
"""The controller's environment variable with the value of ``RUN_LABEL``."""


class KubernetesScheduler:
    """Creates Jobs through the Kubernetes API.

    Args:
        run: name of the run, the prefix of its Job names.
        api: API client; by default it uses the pod's service account or the user's kubeconfig.
    """

    def __init__(self, options: Options, run: str, api: Any = None) -> None:
        self._options = options
        self._run = label(run)
        self._client = api
        self.frees_single_hosts = not options.kueue_queue
        """False with Kueue, which admits and places a Job as a whole."""
        self._failing_since: dict[str, float] = {}
        """Job -> time at which one of its containers first failed to start."""
        self._nodes: dict[str, list[str]] = {}
        """A Job's name without its random part -> the nodes on which its pods were last seen."""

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
        from kubernetes.config import ConfigException
        from urllib3.exceptions import HTTPError

        def call() -> Any:
            jobs, pods = self._api
            timeouts = COMMAND_SECONDS, COMMAND_SECONDS
            return getattr(jobs if "_job" in method else pods, method)(*arguments, **fields, _request_timeout=timeouts)

        try:
            return await run_in_thread(call)
        except ConfigException as error:
            raise LaunchError(f"Kubernetes' client has no cluster: {error}") from error
        except HTTPError as error:
            raise CommandFailed(f"Kubernetes does not answer: {type(error).__name__}") from error
        except ApiException as error:
            message = f"Kubernetes: {_api_message(error)}"
            if error.status == 404 and not method.startswith("create"):
                raise JobEnded(message) from error
            permanent = 400 <= (error.status or 0) < 500 and error.status not in TEMPORARY_ERRORS
            raise (LaunchError if permanent and "exceeded quota" not in message else CommandFailed)(message) from error
        except ValueError as error:  # newer clients check a manifest themselves
            raise LaunchError(f"Kubernetes' client refuses the Job: {message_of(error)[:400]}") from error

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        # Avoid the previous Job's nodes: a node that has just died is still Ready, and is the emptiest.
        previous = self._nodes.get(f"{self._run}-{label(job_owner(name))}", [])
        manifest = self.manifest(name, hosts, command, [*dict.fromkeys([*exclude, *previous])])
        await self._call("create_namespaced_job", self._options.namespace, manifest, field_validation="Strict")
        return manifest["metadata"]["name"]

    def manifest(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> dict[str, Any]:
        """Build the Job that runs a command on ``hosts`` hosts."""
        options = self._options
        job = f"{self._run}-{label(name)}"
        template = pod_template(options)
        pod = template["spec"]
        pod["containers"][0] |= {"name": CONTAINER, "command": with_image_python(command)}
        pod["containers"][0].pop("args", None)
        for container in [*pod["containers"], *pod.get("initContainers", [])]:
            container.setdefault("terminationMessagePolicy", "FallbackToLogsOnError")
        name_and_avoid_nodes(pod, exclude)
        mounts = pod["containers"][0].setdefault("volumeMounts", [])
        if all(mount["mountPath"] != SHARED_MEMORY for mount in mounts):
            mounts.append({"name": "shared-memory", "mountPath": SHARED_MEMORY})
            pod.setdefault("volumes", []).append({"name": "shared-memory", "emptyDir": {"medium": "Memory"}})
        pod |= {"restartPolicy": "Never", "automountServiceAccountToken": False}
        labels = {**LABELS, "app.kubernetes.io/instance": job}
        if run := os.environ.get(RUN_VARIABLE):
            labels[RUN_LABEL] = run
        template["metadata"]["labels"] |= labels
        queue = {"kueue.x-k8s.io/queue-name": options.kueue_queue} if options.kueue_queue else {}
        return {
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": job, "namespace": options.namespace, "labels": labels | queue, **_owner()},
            "spec": {
                "completionMode": "Indexed",
                "completions": hosts,
                "parallelism": hosts,
                # The other pods outlive a failed one. Its successor gets a Job of its own, which can avoid the node.
                # Kueue keeps the quota of a lost pod, or evicts the Job later, so there the Job ends with it.
                "backoffLimit" if options.kueue_queue else "backoffLimitPerIndex": 0,
                "ttlSecondsAfterFinished": 3600,
                "template": template,
            },
        }

    async def pending_reason(self, job: str) -> str:
        resource = await self._call("read_namespaced_job", job, self._options.namespace)
        pods = await self._pods_of(job)
        self._nodes[job.rpartition("-")[0]] = [pod.spec.node_name for pod in pods if pod.spec.node_name]
        if not resource.spec.suspend:
            for pod in sorted(pods, key=_may_be_a_consequence):
                _require_alive(pod)
        for condition in (resource.status and resource.status.conditions) or []:
            # A Job is Failed only when its pods have ended, which a pod on a dead node never does.
            if condition.type in ("FailureTarget", "Failed", "Complete") and condition.status == "True":
                raise JobEnded(f"Kubernetes job {job} has ended: {condition.reason or condition.type}")
        if failed := resource.status and resource.status.failed_indexes:  # such a pod may be gone between two polls
            raise JobEnded(f"Kubernetes job {job} has lost its pod {failed}")
        if resource.spec.suspend:
            return "it is suspended, for example until Kueue has quota"
        if not pods:
            refusal = await self._newest_warning(job)
            return re.sub(r'pods "[^"]*"', "a pod", refusal) or "its pods are being created"  # the name is random
        if error := self._container_error(job, pods):
            return error
        for pod in pods:
            if reason := _unscheduled_reason(pod):
                return reason
            if pod.status.phase != "Running":
                return await self._newest_warning(pod.metadata.name) or "its pods are starting"
        return ""

    async def _pods_of(self, job: str) -> list[Any]:
        select = {"label_selector": f"app.kubernetes.io/instance={job}"}
        return (await self._call("list_namespaced_pod", self._options.namespace, **select)).items

    async def memory_kill(self, job: str, index: int) -> str | None:
        for pod in await self._pods_of(job):
            if (pod.metadata.annotations or {}).get(POD_INDEX) != str(index):
                continue
            states = (each.state for each in _containers(pod) if each.name == CONTAINER and each.state)
            end = next((state.terminated for state in states), None)
            if end and end.reason == OOM_KILLED:
                return f"pod {pod.metadata.name} on {pod.spec.node_name} has exceeded its memory limit ({OOM_KILLED})"
            return "" if end or pod.metadata.deletion_timestamp else None
        return ""

    def _container_error(self, job: str, pods: Sequence[Any]) -> str:
        """Return why a container fails to start, or "". Raises LaunchError if the error is permanent."""
        for pod in pods:
            for container in _containers(pod):
                waiting = container.state and container.state.waiting
                if not waiting or waiting.reason not in PERMANENT_REASONS | RETRIED_REASONS:
                    continue
                message = f"pod {pod.metadata.name} cannot start: {waiting.reason}: {waiting.message}"
                since = self._failing_since.setdefault(job, time.monotonic())
                if waiting.reason in PERMANENT_REASONS or time.monotonic() - since >= CONTAINER_RETRY_SECONDS:
                    raise LaunchError(message)
                return message
        return ""

    async def _newest_warning(self, name: str) -> str:
        """Return the newest warning about a Job or a pod, such as an exhausted quota or a missing volume, or ""."""
        selector = {"field_selector": f"involvedObject.name={name},type=Warning"}
        events = (await self._call("list_namespaced_event", self._options.namespace, **selector)).items
        return max(events, key=_last_seen).message if events else ""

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


def name_and_avoid_nodes(pod: dict[str, Any], exclude: Sequence[str]) -> None:
    """Change a pod's specification in place: its host is named after its node, and avoids the excluded nodes."""
    node = {"name": HOST_NAME, "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    pod["containers"][0].setdefault("env", []).append(node)
    if exclude:
        # The hostname label need not be the node's name. A field selector takes only one value.
        fields = [{"key": "metadata.name", "operator": "NotIn", "values": [host]} for host in exclude]
        preference = {"weight": 100, "preference": {"matchFields": fields}}
        affinity = pod.setdefault("affinity", {}).setdefault("nodeAffinity", {})
        affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", []).append(preference)


def pod_template(options: Options) -> dict[str, Any]:
    """Build the template of all pods of a run: the user's template, overridden by the options."""
    template = user_template(options.template)
    template.setdefault("metadata", {}).setdefault("labels", {})
    pod = template.setdefault("spec", {})
    (container, *_) = pod["containers"] = pod.get("containers") or [{}]
    tolerated = {toleration.get("key") for toleration in pod.setdefault("tolerations", [])}
    pod["tolerations"][:0] = [  # the first match counts
        {"key": taint, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": DEAD_NODE_SECONDS}
        for taint in DEAD_NODE_TAINTS
        if taint not in tolerated
    ]
    if options.image:
        container["image"] = options.image
    if options.resources:
        container.setdefault("resources", {}).setdefault("limits", {}).update(quantities(options.resources))
    if options.pvc:
        claim = {"name": "run", "persistentVolumeClaim": {"claimName": options.pvc}}
        template["spec"].setdefault("volumes", []).append(claim)
        container.setdefault("volumeMounts", []).append({"name": "run", "mountPath": options.mount})
    return template


def user_template(path: str) -> dict[str, Any]:
    """Return the template in the user's file, which may be a whole Pod or PodTemplate. Raises ConfigError."""
    option = "monarch.kubernetes.template"
    content = "a pod template"
    template = without_empty(read_mapping(path, option, content))
    kind = template.get("kind", "Pod")
    template = template.get("template", {}) if kind == "PodTemplate" else template
    spec = template.get("spec", {}) if isinstance(template, dict) else None
    containers = spec.get("containers", []) if isinstance(spec, dict) else None
    has_containers = isinstance(containers, list) and all(isinstance(each, dict) for each in containers)
    if kind not in ("Pod", "PodTemplate") or not has_containers or template.keys() - {*POD_KEYS, "apiVersion", "kind"}:
        raise ConfigError.must(option, f"be {content}, with only metadata and spec, or a Pod", f'"{path}"')
    template.get("metadata", {}).pop("name", None)
    return {key: template[key] for key in POD_KEYS if key in template}


def quantities(resources: Mapping[str, object]) -> dict[str, str]:
    return {name: str(amount) for name, amount in resources.items()}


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


def _unscheduled_reason(pod: Any) -> str:
    """Return why a pod has no node, or ""."""
    for condition in pod.status.conditions or []:
        if condition.type == "PodScheduled" and condition.status == "False":
            return f"{condition.reason}: {condition.message}"
    return ""


def _containers(pod: Any) -> list[Any]:
    return [*(pod.status.init_container_statuses or []), *(pod.status.container_statuses or [])]


def _eviction(pod: Any) -> Any:
    """Return the condition that says why a pod is evicted, or None."""
    conditions = pod.status.conditions or []
    return next((each for each in conditions if each.type == "DisruptionTarget" and each.status == "True"), None)


def _may_be_a_consequence(pod: Any) -> bool:
    """Whether a pod may have ended only because another one has: a Job that is deleted or fails ends its pods."""
    return bool(pod.metadata.deletion_timestamp) and not _eviction(pod)


def _require_alive(pod: Any) -> None:
    """Raise JobEnded for a pod that was taken away, and LaunchError for one whose container has failed."""
    where = f"pod {pod.metadata.name} on {pod.spec.node_name}"
    if eviction := _eviction(pod):
        raise JobEnded(f"{where} is evicted: {eviction.message}")
    if pod.metadata.deletion_timestamp:
        raise JobEnded(f"{where} is deleted")
    for container in _containers(pod):
        if (end := container.state and container.state.terminated) and end.exit_code:
            said = (end.message or "").strip().rpartition("\n")[2]
            message = f"{where}: {container.name} has ended: {end.reason}, exit code {end.exit_code}"
            stopped = end.exit_code in STOPPED and end.reason != OOM_KILLED
            raise (JobEnded if stopped else LaunchError)(f"{message}: {said}" if said else message)


def _api_message(error: Any) -> str:
    with contextlib.suppress(ValueError, TypeError, KeyError):
        return json.loads(error.body)["message"]
    return error.reason


def _owner() -> dict[str, Any]:
    """Return metadata by which the run's ServiceAccount owns a Job, so that deleting the run deletes the Job."""
    if RUN_VARIABLE not in os.environ:
        return {}
    try:  # the Role does not allow reading the account, but its token names it
        claims = json.loads(base64.urlsafe_b64decode(TOKEN.read_text(encoding="ascii").split(".")[1] + "=="))
        account = claims["kubernetes.io"]["serviceaccount"]
        return {"ownerReferences": [{"apiVersion": "v1", "kind": "ServiceAccount", **account}]}
    except (OSError, ValueError, KeyError, IndexError):
        return {}
