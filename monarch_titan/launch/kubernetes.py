"""Kubernetes: an indexed Job for each replica, which every cluster knows and Kueue can queue.

What runs ``train`` itself in Kubernetes: its Job, what that may do, and the run's configuration.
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
from monarch_titan.control.tasks import on_a_thread
from monarch_titan.launch.contracts import HOST_NAME, CommandFailed, JobEnded, in_an_image
from monarch_titan.options.schedulers import Kubernetes as Options

T = TypeVar("T")

NEVER = {
    *("CreateContainerConfigError", "CreateContainerError", "ImagePullBackOff", "InvalidImageName"),
    "RunContainerError",
}
"""Why a container does not start, and will not by waiting."""

BUSY = (408, 409, 429)
"""Refusals that do not last."""

SHARED_MEMORY = "/dev/shm"
"""Of 64 MiB in a pod, which is too little for NCCL, RCCL and the workers that read data."""

OURS = {"app.kubernetes.io/name": "monarch-titan"}
"""Label of all pods of all runs."""


class Kubernetes:
    """Makes Jobs through the API.

    Args:
        run: a name for the run, which those of its Jobs begin with.
        api: a client of the API; by default that of the pod or the user that this process is.
    """

    def __init__(self, options: Options, run: str, api: Any = None) -> None:
        self._options, self._run, self._given = options, label(run), api

    @functools.cached_property
    def _api(self) -> tuple[Any, Any]:
        """Of jobs and of pods."""
        from kubernetes import client, config

        if self._given is None:
            try:
                config.load_incluster_config()
            except config.ConfigException:
                config.load_kube_config()
        return client.BatchV1Api(self._given), client.CoreV1Api(self._given)

    async def _call(self, of: str, *arguments: Any, **more: Any) -> Any:
        """What the API answers. Raises CommandFailed for what it may do a little later, LaunchError for the rest."""
        from kubernetes.client.exceptions import ApiException
        from urllib3.exceptions import HTTPError

        def call() -> Any:
            jobs, pods = self._api
            return getattr(jobs if "_job" in of else pods, of)(*arguments, **more)

        try:
            return await on_a_thread(call)
        except HTTPError as error:
            raise CommandFailed(f"Kubernetes does not answer: {type(error).__name__}") from error
        except ApiException as error:
            said = re.search(r'"message":\s*"((?:[^"\\]|\\.)*)"', str(error.body))
            message = f"Kubernetes: {said[1] if said else error.reason}"
            if error.status == 404:
                raise JobEnded(message) from error
            never = 400 <= (error.status or 0) < 500 and error.status not in BUSY
            raise (LaunchError if never else CommandFailed)(message) from error

    async def submit(self, name: str, hosts: int, command: Sequence[str], without: Sequence[str] = ()) -> str:
        manifest = self.manifest(f"{name}-{secrets.token_hex(3)}", hosts, command, without)
        await self._call("create_namespaced_job", self._options.namespace, manifest)
        return manifest["metadata"]["name"]

    def manifest(self, name: str, hosts: int, command: Sequence[str], without: Sequence[str] = ()) -> dict[str, Any]:
        """The Job that runs a command on so many hosts."""
        options, job = self._options, f"{self._run}-{label(name)}"
        template = pod_template(options)
        pod = template["spec"]
        pod["containers"][0] |= {"name": "host", "command": in_an_image(command)}
        node = {"name": HOST_NAME, "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
        pod["containers"][0].setdefault("env", []).append(node)
        mounts = pod["containers"][0].setdefault("volumeMounts", [])
        if all(mount["mountPath"] != SHARED_MEMORY for mount in mounts):
            mounts.append({"name": "shared-memory", "mountPath": SHARED_MEMORY})
            pod.setdefault("volumes", []).append({"name": "shared-memory", "emptyDir": {"medium": "Memory"}})
        if without:
            where = {"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [*without]}
            wanted = {"weight": 100, "preference": {"matchExpressions": [where]}}
            affinity = pod.setdefault("affinity", {}).setdefault("nodeAffinity", {})
            affinity.setdefault("preferredDuringSchedulingIgnoredDuringExecution", []).append(wanted)
        pod |= {"restartPolicy": "Never", "automountServiceAccountToken": False}
        labels = {**OURS, "app.kubernetes.io/instance": job}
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
                "backoffLimit": 0,  # another Job takes its place
                "ttlSecondsAfterFinished": 3600,
                "template": template,
            },
        }

    async def waits_for(self, job: str) -> str:
        found = await self._call("read_namespaced_job", job, self._options.namespace)
        for condition in (found.status and found.status.conditions) or []:
            if condition.type in ("Failed", "Complete") and condition.status == "True":
                raise JobEnded(f"Kubernetes' job {job} is over: {condition.reason or condition.type}")
        if found.spec.suspend:
            return "it is suspended, as by Kueue until there is quota"
        select = {"label_selector": f"app.kubernetes.io/instance={job}"}
        pods = (await self._call("list_namespaced_pod", self._options.namespace, **select)).items
        return next(filter(None, map(_waits, pods)), "") if pods else await self._refused(job)

    async def _refused(self, job: str) -> str:
        """Why a Job has no pods, such as a quota that is used up."""
        of_job = {"field_selector": f"involvedObject.name={job}"}
        events = (await self._call("list_namespaced_event", self._options.namespace, **of_job)).items
        told = [event.message for event in events if event.reason == "FailedCreate"]
        return told[-1] if told else "its pods are being made"

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        try:
            await self._call("delete_namespaced_job", job, self._options.namespace, propagation_policy="Background")
        except JobEnded:
            return

    def described(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return yaml.safe_dump(self.manifest(name, hosts, command), sort_keys=False)


def pod_template(options: Options) -> dict[str, Any]:
    """What all pods of a run have in common: the user's template with our options over it."""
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
    """A name as Kubernetes takes it for objects."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:40].rstrip("-") or "run"


def _waits(pod: Any) -> str:
    """Why a pod does not run; "" when it does. Raises LaunchError when it never will."""
    for container in pod.status.container_statuses or []:
        waiting = container.state and container.state.waiting
        if waiting and waiting.reason in NEVER:
            raise LaunchError(f"pod {pod.metadata.name} cannot start: {waiting.reason}: {waiting.message}")
    for condition in pod.status.conditions or []:
        if condition.type == "PodScheduled" and condition.status == "False":
            return f"{condition.reason}: {condition.message}"
    return "" if pod.status.phase == "Running" else "its pods start"


CONFIG = "/config/run.toml"
CANNOT_BE_RUN = 2
"""Exit code of ``train`` that another attempt would end with, too."""


def render(toml: str, options: Options, run: str) -> str:
    """Manifests for ``kubectl apply``, of a run with this configuration."""
    return yaml.safe_dump_all(_manifests(toml, options, label(run)), sort_keys=False)


def _manifests(toml: str, options: Options, run: str) -> list[dict[str, Any]]:
    def made(version: str, kind: str, **more: Any) -> dict[str, Any]:
        metadata = {"name": run, "namespace": options.namespace, "labels": dict(OURS)}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **more}

    rbac, jobs = "rbac.authorization.k8s.io", {"apiGroups": ["batch"], "resources": ["jobs"]}
    rules = [
        {**jobs, "verbs": ["create", "get", "delete"]},
        {"apiGroups": [""], "resources": ["pods", "events"], "verbs": ["list"]},
    ]
    account = {"kind": "ServiceAccount", "name": run, "namespace": options.namespace}
    reached = {"from": [{"podSelector": {"matchLabels": dict(OURS)}}]}
    policy = {"podSelector": {"matchLabels": dict(OURS)}, "policyTypes": ["Ingress"], "ingress": [reached]}
    manifests = [
        made("v1", "ServiceAccount"),
        made(f"{rbac}/v1", "Role", rules=rules),
        made(f"{rbac}/v1", "RoleBinding", subjects=[account], roleRef={"apiGroup": rbac, "kind": "Role", "name": run}),
        made("v1", "ConfigMap", data={"run.toml": toml}),
        made("networking.k8s.io/v1", "NetworkPolicy", spec=policy),
        made("batch/v1", "Job", spec=_controller(options, run)),
    ]
    if options.storage:
        storage = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": options.storage}}}
        manifests.insert(0, made("v1", "PersistentVolumeClaim", spec=storage))
        manifests[0]["metadata"]["name"] = options.pvc
    return manifests


def _controller(options: Options, run: str) -> dict[str, Any]:
    template = pod_template(options)
    pod = template["spec"]
    container = pod["containers"][0]
    container |= {
        "name": "controller",
        "command": ["monarch-titan", "train", CONFIG],
        "resources": {"requests": {"cpu": "2", "memory": "8Gi"}},  # no accelerator
    }
    container.setdefault("volumeMounts", []).append({"name": "config", "mountPath": CONFIG.rpartition("/")[0]})
    pod.setdefault("volumes", []).append({"name": "config", "configMap": {"name": run}})
    pod |= {"restartPolicy": "Never", "serviceAccountName": run}
    template["metadata"]["labels"] |= OURS
    hopeless = {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [CANNOT_BE_RUN]}}
    return {"backoffLimit": 100, "podFailurePolicy": {"rules": [hopeless]}, "template": template}
