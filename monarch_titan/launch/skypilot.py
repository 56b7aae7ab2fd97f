"""SkyPilot: a cluster for each replica, on whatever cloud has the machines."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import yaml

from monarch_titan.control.tasks import on_a_thread, start
from monarch_titan.launch.contracts import JobEnded, in_an_image
from monarch_titan.options.schedulers import SkyPilot as Options


class SkyPilot:
    """Has SkyPilot launch clusters, which end with their replica.

    Args:
        run: a name for the run, which those of its clusters begin with.
    """

    def __init__(self, options: Options, run: str) -> None:
        self._options, self._run = options, run
        self._launches: dict[str, Future[Any]] = {}

    async def submit(self, name: str, hosts: int, command: Sequence[str], without: Sequence[str] = ()) -> str:
        import sky

        cluster = f"{self._run}-{name}"
        task = self.task(name, hosts, command)
        # It returns when the machines are there and the command runs: waits_for() says what becomes of it.
        self._launches[cluster] = start(
            lambda: sky.get(sky.launch(sky.Task.from_yaml_config(task), cluster_name=cluster, down=True))
        )
        return cluster

    def task(self, name: str, hosts: int, command: Sequence[str]) -> dict[str, Any]:
        """What runs a command on so many nodes: the user's task with our options over it."""
        options = self._options
        task = yaml.safe_load(Path(options.task).read_text(encoding="utf-8")) if options.task else {}
        asked = {"infra": options.infra, "accelerators": options.accelerators, "image_id": options.image}
        resources: dict[str, Any] = {
            **task.get("resources", {}),
            **{key: value for key, value in asked.items() if value},
        }
        if options.spot:
            resources["use_spot"] = True
        run = shlex.join(in_an_image(command))
        return {**task, "name": name, "num_nodes": hosts, "resources": resources, "run": run}

    async def waits_for(self, job: str) -> str:
        launch = self._launches.get(job)
        if launch is not None and launch.done() and (error := launch.exception()) is not None:
            said = str(error).strip().splitlines() or [type(error).__name__]
            raise JobEnded(f"SkyPilot's cluster {job}: {said[0]}")
        if launch is not None and not launch.done():
            return "SkyPilot looks for machines"
        if not await on_a_thread(lambda: self._clusters(job)):
            raise JobEnded(f"SkyPilot's cluster {job} is gone")
        return ""

    @staticmethod
    def _clusters(name: str) -> list[Any]:
        import sky

        return sky.get(sky.status(cluster_names=[name]))

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        import sky

        self._launches.pop(job, None)
        await on_a_thread(lambda: sky.get(sky.down(job)))

    def described(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return yaml.safe_dump(self.task(name, hosts, command), sort_keys=False)
