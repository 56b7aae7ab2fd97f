"""In the place of SkyPilot: the nodes of a cluster are processes of this machine."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Sequence
from enum import Enum
from types import SimpleNamespace
from typing import Any

_clusters: dict[str, list[subprocess.Popen[bytes]]] = {}

preempted: set[str] = set()
"""Clusters that have lost a node, which only a refresh shows."""

CLUSTER_NAME = "[a-zA-Z]([-_.a-zA-Z0-9]*[a-zA-Z0-9])?"
"""The rule of SkyPilot 0.14."""

ERRORS = (
    *("ApiServerConnectionError", "ClusterDoesNotExist", "NoCloudAccessError", "NotSupportedError"),
    *("ResourcesUnavailableError", "ServerTemporarilyUnavailableError", "VolumeNotFoundError"),
)
exceptions = SimpleNamespace(**{name: type(name, (Exception,), {}) for name in ERRORS})

StatusRefreshMode = Enum("StatusRefreshMode", "NONE FORCE")
ClusterStatus = Enum("ClusterStatus", "INIT UP")


class JobStatus(Enum):
    """The state of a task."""

    RUNNING = "RUNNING"
    FAILED = "FAILED"

    def is_terminal(self) -> bool:
        return self is JobStatus.FAILED


class Task:
    """What a cluster is launched for."""

    @staticmethod
    def from_yaml_config(config: dict[str, Any]) -> dict[str, Any]:
        return config


def launch(task: dict[str, Any], cluster_name: str, down: bool) -> str:
    assert down, "nobody else ends a cluster"
    assert re.fullmatch(CLUSTER_NAME, cluster_name)
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    _clusters[cluster_name] = [
        subprocess.Popen(task["run"], shell=True, env={**os.environ, "SKYPILOT_NODE_RANK": str(node), "PATH": path})
        for node in range(task["num_nodes"])
    ]
    return cluster_name


def status(cluster_names: Sequence[str], refresh: Enum = StatusRefreshMode.NONE) -> list[dict[str, Any]]:
    lost = preempted if refresh is StatusRefreshMode.FORCE else ()
    names = (name for name in cluster_names if name in _clusters)
    return [{"status": ClusterStatus.INIT if name in lost else ClusterStatus.UP} for name in names]


def job_status(cluster_name: str) -> dict[int, JobStatus]:
    return {1: JobStatus.FAILED if any(node.poll() for node in _clusters[cluster_name]) else JobStatus.RUNNING}


def down(name: str) -> None:
    if name not in _clusters:
        raise exceptions.ClusterDoesNotExist(name)
    for node in _clusters.pop(name):
        node.terminate()
        node.wait()


def get(request: Any) -> Any:
    return request
