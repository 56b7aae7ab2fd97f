"""A Kubernetes for one test: an API server in memory, and pods that are processes of this machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

import aiohttp
import kmock
import yaml

NAMESPACE = "train"
MISSING, INVALID = "missing", "Invalid"
BAD_IMAGES = {MISSING: "ImagePullBackOff", INVALID: "InvalidImageName"}
"""Image -> reason why its container waits."""


class Nodes:
    """Does what controllers and nodes do, of which the API server in memory has none. Pods work in ``folder``."""

    def __init__(self, url: str, folder: Path) -> None:
        self.url, self.folder = url, folder
        self.jobs, self.pods = f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs", f"/api/v1/namespaces/{NAMESPACE}/pods"
        self.running: dict[str, list[subprocess.Popen[bytes]]] = {}

    async def serve(self) -> None:
        async with aiohttp.ClientSession(base_url=self.url) as http:
            while True:
                async with http.get(self.jobs) as answer:
                    found = {job["metadata"]["name"]: job for job in (await answer.json()).get("items", [])}
                for name in found.keys() - self.running.keys():
                    await self._start(http, name, found[name]["spec"])
                for name in self.running.keys() - found.keys():
                    for index, process in enumerate(self.running.pop(name)):
                        process.terminate()
                        await http.delete(f"{self.pods}/{name}-{index}")
                for name, processes in self.running.items():
                    if any(process.poll() is not None for process in processes):
                        ended = {"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded"}
                        merge = {"Content-Type": "application/merge-patch+json"}
                        await http.patch(f"{self.jobs}/{name}", json={"status": {"conditions": [ended]}}, headers=merge)
                await asyncio.sleep(0.1)

    def wait_until_idle(self) -> None:
        """Return when no Job is left."""
        deadline = time.monotonic() + 10
        while self.running:
            assert time.monotonic() < deadline, f"{[*self.running]} are left"
            time.sleep(0.1)

    async def _start(self, http: aiohttp.ClientSession, name: str, spec: dict[str, Any]) -> None:
        self.running[name] = []
        pod, metadata = spec["template"]["spec"], spec["template"]["metadata"]
        container = pod["containers"][0]
        for index in range(spec["parallelism"]):
            status: dict[str, Any] = {"phase": "Running"}
            if (image := container["image"]) in BAD_IMAGES:
                waiting = {"reason": BAD_IMAGES[image], "message": f'cannot pull "{image}"'}
                state = {"name": "host", "image": image, "imageID": "", "ready": False, "restartCount": 0}
                status = {"phase": "Pending", "containerStatuses": [{**state, "state": {"waiting": waiting}}]}
            else:
                path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
                own = {"JOB_COMPLETION_INDEX": str(index), "OMP_NUM_THREADS": "1", "PATH": path}
                environment = {**os.environ, **own}
                self.running[name].append(subprocess.Popen(container["command"], env=environment, cwd=self.folder))
            made = {"apiVersion": "v1", "kind": "Pod", "spec": pod, "status": status}
            await http.post(self.pods, json=made | {"metadata": metadata | {"name": f"{name}-{index}"}})


@contextlib.contextmanager
def kubernetes(folder: Path) -> Generator[tuple[Nodes, Path]]:
    """A cluster, and the file that says how to reach it."""
    started: list[Nodes] = []
    ready, loop = threading.Event(), asyncio.new_event_loop()

    async def serve() -> None:
        async with kmock.KubernetesEmulator() as emulator, kmock.Server(emulator) as server:
            emulator.resources.load_bundled()
            started.append(Nodes(str(server.url).rstrip("/"), folder))
            ready.set()
            await started[0].serve()

    serving = loop.create_task(serve())
    thread = threading.Thread(target=lambda: loop.run_until_complete(asyncio.gather(serving, return_exceptions=True)))
    thread.start()
    try:
        assert ready.wait(30)
        config = folder / "kubeconfig"
        context = {"name": "test", "context": {"cluster": "test", "user": "test"}}
        cluster = {"name": "test", "cluster": {"server": started[0].url}}
        known = {"clusters": [cluster], "contexts": [context], "users": [{"name": "test", "user": {}}]}
        config.write_text(yaml.safe_dump({"apiVersion": "v1", "kind": "Config", "current-context": "test", **known}))
        yield started[0], config
    finally:
        loop.call_soon_threadsafe(serving.cancel)
        thread.join(30)
        for process in (process for processes in started[0].running.values() for process in processes):
            process.kill()
