"""The manifests that run the controller as a Kubernetes Job."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

import tomli
import yaml

from monarch_titan.launch.schedulers.kubernetes import (
    JOB_VARIABLE,
    LABELS,
    RUN_LABEL,
    RUN_VARIABLE,
    label,
    pod_template,
    quantities,
    user_template,
)
from monarch_titan.options.schedulers import Kubernetes as Options
from monarch_titan.options.secret_options import texts_in
from monarch_titan.options.variables import variables_in

CONFIG_FOLDER = "/config"

RBAC = "rbac.authorization.k8s.io"


def render_storage(options: Options) -> str:
    """Return the claim for the runs' volume. It is not among a run's manifests: deleting it deletes the checkpoints."""
    metadata = {"name": options.pvc, "namespace": options.namespace}
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": options.storage}}}
    return yaml.safe_dump({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})


def render(toml: str, options: Options, folder: Path, metrics_port: int | None = None) -> str:
    """Return the controller's Job with its permissions, configuration and network policy, for ``kubectl apply``."""
    run = f"{label(folder.name)}-{_digest([options.pvc, str(folder)])}"
    files = {"run.toml": toml}
    if options.template:
        files["pod.yaml"] = yaml.safe_dump(user_template(options.template))
    job = f"{run}-{_digest(files)}"  # Kubernetes neither changes an existing Job nor runs it again

    def manifest(version: str, kind: str, name: str = run, **fields: Any) -> dict[str, Any]:
        metadata = {"name": name, "namespace": options.namespace, "labels": {**LABELS, RUN_LABEL: run}}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}

    rules = [
        {"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["create", "get", "delete"]},
        {"apiGroups": [""], "resources": ["pods", "events"], "verbs": ["list"]},
    ]
    account = {"kind": "ServiceAccount", "name": run, "namespace": options.namespace}
    role = {"apiGroup": RBAC, "kind": "Role", "name": run}
    manifests = [
        manifest("v1", "ServiceAccount"),
        manifest(f"{RBAC}/v1", "Role", rules=rules),
        manifest(f"{RBAC}/v1", "RoleBinding", subjects=[account], roleRef=role),
        manifest("v1", "ConfigMap", job, data=files),
        manifest("networking.k8s.io/v1", "NetworkPolicy", spec=_network_policy(run, metrics_port)),
        manifest("batch/v1", "Job", job, spec=_controller_job(options, run, job)),
    ]
    return yaml.safe_dump_all(manifests, sort_keys=False)


def lacking_variables(toml: str, options: Options) -> list[str]:
    """Return the variables that the controller reads for a configuration, except those that its container names."""
    tables = tomli.loads(toml)
    del tables["monarch"]["slurm"]["setup"]  # only SLURM's submission reads its variables
    container = pod_template(options)["spec"]["containers"][0]
    if container.get("envFrom"):  # only the cluster knows which variables that gives
        return []
    named = {each["name"] for each in container.get("env", ())}
    return sorted({name for text in texts_in(tables) for name in variables_in(text)} - named)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:6]


def _network_policy(run: str, metrics_port: int | None) -> dict[str, Any]:
    """Admit the run's own pods on all ports, and any client on the metrics port."""
    ingress: list[dict[str, Any]] = [{"from": [{"podSelector": {"matchLabels": {RUN_LABEL: run}}}]}]
    if metrics_port is not None:
        ingress.append({"ports": [{"protocol": "TCP", "port": metrics_port}]})
    return {"podSelector": {"matchLabels": {RUN_LABEL: run}}, "policyTypes": ["Ingress"], "ingress": ingress}


def _controller_job(options: Options, run: str, config_map: str) -> dict[str, Any]:
    template = pod_template(options)
    template["metadata"]["labels"] |= {**LABELS, RUN_LABEL: run}
    pod = template["spec"]
    container = pod["containers"][0]
    overrides = [f"monarch.kubernetes.template={CONFIG_FOLDER}/pod.yaml"] if options.template else []
    container |= {
        "name": "controller",
        "command": ["monarch-titan", "train", f"{CONFIG_FOLDER}/run.toml", *overrides],
        "resources": {kind: quantities(options.controller_resources) for kind in ("requests", "limits")},  # no GPU
    }
    container.pop("args", None)
    pod.pop("resourceClaims", None)
    container.setdefault("env", []).append({"name": RUN_VARIABLE, "value": run})
    job_uid = {"fieldRef": {"fieldPath": "metadata.labels['controller-uid']"}}
    container["env"].append({"name": JOB_VARIABLE, "valueFrom": job_uid})
    container.setdefault("volumeMounts", []).append({"name": "config", "mountPath": CONFIG_FOLDER})
    pod.setdefault("volumes", []).append({"name": "config", "configMap": {"name": config_map}})
    pod |= {"restartPolicy": "Never", "serviceAccountName": run, "terminationGracePeriodSeconds": options.grace_seconds}
    # As process 1, the controller would ignore a SIGTERM that comes during its imports.
    pod.setdefault("shareProcessNamespace", not pod.get("hostPID"))
    # With a podFailurePolicy, a pod is replaced only after it has ended, which a pod on a dead node never does.
    return {"backoffLimit": options.backoff_limit, "template": template}
