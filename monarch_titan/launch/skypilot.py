"""SkyPilot: a cluster for each replica, on any cloud that has capacity."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import yaml

from monarch_titan.control.tasks import run_in_thread, start
from monarch_titan.launch.contracts import JobEnded, with_image_python
from monarch_titan.options.schedulers import SkyPilot as Options


class SkyPilot:
    """Launches SkyPilot clusters, which are shut down with their replica.

    Args:
        run: name of the run, the prefix of its cluster names.
    """

    def __init__(self, options: Options, run: str) -> None:
        self._options, self._run = options, run
        self._launches: dict[str, Future[Any]] = {}

    @property
    def requests_gpus(self) -> bool:
        return bool(self.task("", 1, [])["resources"].get("accelerators"))

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        import sky

        cluster = f"{self._run}-{name}"
        task = self.task(name, hosts, command)
        # The launch blocks until the command runs on all hosts; pending_reason() reports its progress.
        self._launches[cluster] = start(
            lambda: sky.get(sky.launch(sky.Task.from_yaml_config(task), cluster_name=cluster, down=True))
        )
        return cluster

    def task(self, name: str, hosts: int, command: Sequence[str]) -> dict[str, Any]:
        """Build the task that runs a command on ``hosts`` hosts: the user's task, overridden by the options."""
        options = self._options
        task = yaml.safe_load(Path(options.task).read_text(encoding="utf-8")) if options.task else {}
        overrides = {"infra": options.infra, "accelerators": options.accelerators, "image_id": options.image}
        resources: dict[str, Any] = {
            **task.get("resources", {}),
            **{key: value for key, value in overrides.items() if value},
        }
        if options.spot:
            resources["use_spot"] = True
        run = shlex.join(with_image_python(command))
        return {**task, "name": name, "num_nodes": hosts, "resources": resources, "run": run}

    async def pending_reason(self, job: str) -> str:
        launch = self._launches.get(job)
        if launch is not None and launch.done() and (error := launch.exception()) is not None:
            lines = str(error).strip().splitlines() or [type(error).__name__]
            raise JobEnded(f"SkyPilot's cluster {job}: {lines[0]}")
        if launch is not None and not launch.done():
            return "SkyPilot is provisioning hosts"
        if not await run_in_thread(lambda: self._clusters(job)):
            raise JobEnded(f"SkyPilot's cluster {job} no longer exists")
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
        await run_in_thread(lambda: sky.get(sky.down(job)))

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return yaml.safe_dump(self.task(name, hosts, command), sort_keys=False)
