"""In the place of Monarch's operator, which comes only as an image: a StatefulSet for each MonarchMesh."""

import contextlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor

GROUP = "monarch.pytorch.org"
ANYTHING = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": f"monarchmeshes.{GROUP}"},
    "spec": {
        "group": GROUP,
        "scope": "Namespaced",
        "names": {"kind": "MonarchMesh", "plural": "monarchmeshes"},
        "versions": [{"name": "v1alpha1", "served": True, "storage": True, "schema": ANYTHING}],
    },
}


def _stateful_set(mesh):
    name, spec = mesh["metadata"]["name"], mesh["spec"]
    labels = {"app.kubernetes.io/name": "monarch-worker", f"{GROUP}/mesh-name": name}
    owner = {"apiVersion": mesh["apiVersion"], "kind": mesh["kind"], "name": name, "uid": mesh["metadata"]["uid"]}
    pods = {"selector": {"matchLabels": labels}, "template": spec["podTemplate"] | {"metadata": {"labels": labels}}}
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": name, "ownerReferences": [owner]},
        "spec": {"replicas": spec["replicas"], "podManagementPolicy": "Parallel", **pods},
    }


@contextlib.contextmanager
def operator(cluster, namespace):
    def serve():
        known = set()
        while not stop.wait(2):
            for mesh in cluster.items("monarchmeshes", namespace):
                if mesh["metadata"]["uid"] not in known:
                    known.add(mesh["metadata"]["uid"])
                    cluster.kubectl("create", "-n", namespace, "-f", "-", text=json.dumps(_stateful_set(mesh)))

    cluster.kubectl("apply", "-f", "-", text=json.dumps(DEFINITION))
    cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
    with ThreadPoolExecutor(1) as thread:
        stop = threading.Event()
        serving = thread.submit(serve)
        try:
            yield
        finally:
            stop.set()
        serving.result()
