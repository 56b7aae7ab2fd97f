"""SkyPilot: a cluster for each replica."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

import yaml

from monarch_titan.control.contracts import LaunchError
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.launch.contracts import CommandFailed, JobEnded, NoCapacity, with_image_python
from monarch_titan.launch.schedulers.yaml_file import read_mapping
from monarch_titan.options.schedulers import SkyPilot as Options
from monarch_titan.runtime.files import COLOURS
from monarch_titan.runtime.tasks import run_in_thread, start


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
        return specifies(self._options, "accelerators")

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        import sky

        cluster = f"mt-{self._run}-{name}"  # a cluster name starts with a letter
        task = self.task(name, hosts, command)
        # The launch blocks until the command runs on all hosts; pending_reason() reports its progress.
        self._launches[cluster] = start(
            lambda: sky.get(sky.launch(sky.Task.from_yaml_config(task), cluster_name=cluster, down=True))
        )
        return cluster

    def task(self, name: str, hosts: int, command: Sequence[str]) -> dict[str, Any]:
        """Build the task that runs a command on ``hosts`` hosts: the user's task, overridden by the options."""
        options = self._options
        task = user_task(options)
        overrides = {"infra": options.infra, "accelerators": options.accelerators, "image_id": options.image}
        resources: dict[str, Any] = {
            **(task.get("resources") or {}),
            **{key: value for key, value in overrides.items() if value},
        }
        for key in ("any_of", "ordered"):  # SkyPilot lets an alternative win over the fields beside it
            if resources.get(key):
                resources[key] = [
                    {name: value for name, value in each.items() if not overrides.get(name)} for each in resources[key]
                ]
        if options.spot:
            resources["use_spot"] = True
        run = shlex.join(with_image_python(command))
        return {**task, "name": name, "num_nodes": hosts, "resources": resources, "run": run}

    async def pending_reason(self, job: str) -> str:
        import sky

        if (launch := self._launches.get(job)) is not None:
            if not launch.done():
                return "SkyPilot is provisioning hosts"
            if (error := launch.exception()) is not None:
                raise _launch_error(error)(f"SkyPilot's cluster {job}: {COLOURS.sub('', one_line(error))}")
        # Without a refresh, SkyPilot lists hosts that the cloud has taken back.
        clusters = await _request(lambda: sky.status(cluster_names=[job], refresh=sky.StatusRefreshMode.FORCE))
        if not clusters or clusters[0]["status"] != sky.ClusterStatus.UP:
            raise JobEnded(f"SkyPilot's cluster {job} is no longer up")
        for status in (await _request(lambda: sky.job_status(job))).values():
            if status is not None and status.is_terminal():
                raise JobEnded(f"the task on SkyPilot's cluster {job} has ended: {status.name}")
        return ""

    async def seconds_left(self, job: str) -> float | None:
        return None

    async def cancel(self, job: str) -> None:
        import sky

        self._launches.pop(job, None)
        with contextlib.suppress(JobEnded):
            await _request(lambda: sky.down(job))

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        return yaml.safe_dump(self.task(name, hosts, command), sort_keys=False)


def user_task(options: Options) -> dict[str, Any]:
    """Return the task in the user's file; empty without one. Raises ConfigError."""
    return read_mapping(options.task, "monarch.skypilot.task", "a SkyPilot task")


def check_task(options: Options) -> None:
    """Let SkyPilot parse the task, which needs no server. Raises ConfigError."""
    import sky

    task = SkyPilot(options, "").task("check", 1, ["python"])
    try:
        sky.Task.from_yaml_config(task)
    except ValueError as error:  # including its InvalidSkyPilotConfigError
        reason = COLOURS.sub("", " ".join(str(error).split()))
        raise ConfigError.must("monarch.skypilot", "describe a valid task", repr(options.task), cause=reason) from error


def specifies(options: Options, *fields: str) -> bool:
    """Return whether the options or the user's task set one of these resource fields, in every alternative."""
    resources = SkyPilot(options, "").task("", 1, [])["resources"]
    alternatives = resources.get("any_of") or resources.get("ordered") or [{}]
    return all(any(map((resources | alternative).get, fields)) for alternative in alternatives)


async def _request(send: Callable[[], Any]) -> Any:
    """Send a request and return its result. Raises JobEnded if its cluster is gone, and otherwise CommandFailed."""
    import sky

    try:
        return await run_in_thread(lambda: sky.get(send()))
    except Exception as error:  # SkyPilot passes on the errors of each cloud's library
        kind = JobEnded if isinstance(error, sky.exceptions.ClusterDoesNotExist) else CommandFailed
        raise kind(f"SkyPilot: {one_line(error)}") from error


def _launch_error(error: BaseException) -> type[Exception]:
    """Classify a failed launch as temporary (NoCapacity), permanent (LaunchError) or unknown (JobEnded)."""
    import sky

    errors = sky.exceptions
    if isinstance(error, errors.ResourcesUnavailableError):
        # The history is empty if no cloud offers the resources, and has other errors if only checks have failed.
        history = getattr(error, "failover_history", [])
        tried = any(isinstance(attempt, errors.ResourcesUnavailableError) for attempt in history)
        return NoCapacity if tried else LaunchError
    if isinstance(error, (errors.ApiServerConnectionError, errors.ServerTemporarilyUnavailableError)):
        return NoCapacity
    permanent = errors.NoCloudAccessError, errors.NotSupportedError, errors.VolumeNotFoundError, ValueError
    return LaunchError if isinstance(error, permanent) else JobEnded
