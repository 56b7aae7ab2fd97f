"""A factory for Monarch's ``KubernetesJob``. ``pod.yaml`` is a pod template with your image and the run's volume.

Set ``monarch.job.python = "python"``. The cluster needs Monarch's operator, and you the right to create a
NetworkPolicy. The controller's hostname must resolve to another address than loopback. Monarch cannot release pods that
it has only attached to.
"""

import hashlib
import os
import socket
from http import HTTPStatus
from pathlib import Path

import yaml
from kubernetes import client
from monarch.job.kubernetes import KubeConfig, KubernetesJob

NAMESPACE = "train"
WORKER = """
import os, signal
from monarch.actor import run_worker_loop_forever

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
run_worker_loop_forever(address=f"tcp://{os.environ['POD_IP']}:26600@tcp://0.0.0.0:26600", ca="trust_all_connections")
"""
AGENT = "'^python -m monarch_titan.host.host_agent'"


def make(name: str, hosts: int) -> KubernetesJob:
    pod = yaml.safe_load(Path("pod.yaml").read_text(encoding="utf-8"))
    container = pod["spec"]["containers"][0]
    container["command"] = ["python", "-c", WORKER]
    container["readinessProbe"] = {"tcpSocket": {"port": 26600}, "periodSeconds": 1}
    container.setdefault("env", []).append({"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}})
    # An evicted pod passes SIGTERM on to the agent, and waits for the checkpoint.
    stop = f"pkill -f {AGENT}; while pgrep -f {AGENT}; do sleep 1; done"
    container["lifecycle"] = {"preStop": {"exec": {"command": ["sh", "-c", stop]}}}
    kubeconfig = KubeConfig.from_path(os.environ.get("KUBECONFIG", "~/.kube/config"))
    kubeconfig.load()
    pod.setdefault("metadata", {}).setdefault("labels", {}).update(protect_pods())
    job = KubernetesJob(NAMESPACE, kubeconfig=kubeconfig)
    job.add_mesh(name, hosts, pod_template=client.V1PodTemplateSpec(**pod))
    return job


def protect_pods() -> dict[str, str]:
    """Create a NetworkPolicy, and return the labels of the pods that it admits, besides this machine.

    Without it, any pod of the cluster could start processes in the workers, which listen on plain TCP.
    """
    controller = socket.gethostbyname(socket.gethostname())
    owner = hashlib.sha256(f"{os.getuid()}@{controller}".encode()).hexdigest()[:12]
    labels = {"monarch-titan/owner": owner}
    peers = [{"podSelector": {"matchLabels": labels}}, {"ipBlock": {"cidr": f"{controller}/32"}}]
    spec = {"podSelector": {"matchLabels": labels}, "policyTypes": ["Ingress"], "ingress": [{"from": peers}]}
    try:
        policy = {"metadata": {"name": f"monarch-titan-{owner}"}, "spec": spec}
        client.NetworkingV1Api().create_namespaced_network_policy(NAMESPACE, policy)
    except client.ApiException as error:
        if error.status != HTTPStatus.CONFLICT:  # an earlier job has created it
            raise
    return labels
