"""SkyPilot: a cluster for each replica.

An evicted pod saves through a ``preStop`` hook, for which the image needs ``pkill`` and ``ps``. A user's own
``preStop`` or ``hostPID`` belongs in the task: in SkyPilot's configuration, the first is replaced, and the second makes
the pod invalid. Outside Kubernetes, SkyPilot cannot avoid an excluded host.
"""

from __future__ import annotations

import contextlib
import io
import re
import shlex
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

import yaml

from monarch_titan.control.contracts import LaunchError
from monarch_titan.errors import ConfigError, message_of, one_line
from monarch_titan.launch.contracts import CommandFailed, JobEnded, NoCapacity, with_image_python
from monarch_titan.launch.schedulers.kubernetes import PERMANENT_REASONS, name_and_avoid_nodes
from monarch_titan.launch.schedulers.yaml_file import read_mapping, without_empty
from monarch_titan.options.schedulers import SkyPilot as Options
from monarch_titan.runtime.file_io import COLOURS
from monarch_titan.runtime.tasks import run_in_thread, start

GRACE_SECONDS = 300
"""Default time that an evicted pod has for a checkpoint. The pod ends as soon as the checkpoint is saved."""

AGENT = "^python -m monarch_titan.host.host_agent"
"""Pattern for the command of our host agent."""
SKYLET = "-m sky[.]skylet[.]skylet"
"""Pattern for the command of SkyPilot's agent, which runs the task's hooks."""

END_POD = "kill -KILL $(ps -o ppid= -p $(pgrep -d, -xf 'sleep infinity'))"
"""Kills the shell that would keep the pod and its GPUs for the whole grace time. It must not be process 1."""


class SkyPilotScheduler:
    """Launches SkyPilot clusters, which are shut down with their replica.

    Args:
        run: name of the run, the prefix of its cluster names.
    """

    def __init__(self, options: Options, run: str) -> None:
        self._options = options
        self._run = run
        self._launches: dict[str, Future[Any]] = {}

    @property
    def requests_gpus(self) -> bool:
        return specifies(self._options, "accelerators")

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        import sky

        cluster = f"mt-{self._run}-{name}"  # a cluster name starts with a letter
        task = self.task(name, hosts, command, exclude)
        # The launch blocks until the command runs on all hosts; pending_reason() reports its progress.
        self._launches[cluster] = start(
            lambda: sky.get(sky.launch(sky.Task.from_yaml_config(task), cluster_name=cluster, down=True))
        )
        return cluster

    def task(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> dict[str, Any]:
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
        try:
            task["config"] = _with_pod(without_empty(task.get("config") or {}), name, exclude)
        except (AttributeError, LookupError, TypeError) as error:
            rule = "have a valid config, in which containers and env are lists and a preStop is an exec"
            raise ConfigError.must("monarch.skypilot.task", rule, repr(options.task), cause=one_line(error)) from error
        run = shlex.join(with_image_python(command))
        return {**task, "name": name, "num_nodes": hosts, "resources": resources, "run": run}

    async def pending_reason(self, job: str) -> str:
        import sky

        if (launch := self._launches.get(job)) is not None:
            if not launch.done():
                return "SkyPilot is provisioning hosts"
            if (error := launch.exception()) is not None:
                raise launch_error(error)(f"SkyPilot's cluster {job}: {launch_cause(error)}")
        # Without a refresh, SkyPilot lists hosts that the cloud has taken back.
        clusters = await _request(lambda: sky.status(cluster_names=[job], refresh=sky.StatusRefreshMode.FORCE))
        if not clusters or clusters[0]["status"] != sky.ClusterStatus.UP:
            raise JobEnded(f"SkyPilot's cluster {job} is no longer up")
        for status in (await _request(lambda: sky.job_status(job))).values():
            if status is not None and status.is_terminal():
                said = await run_in_thread(lambda: _last_line(job))
                raise JobEnded(f"the task on SkyPilot's cluster {job} has ended: {status.name}{said and f' ({said})'}")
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


def _with_pod(config: dict[str, Any], job: str, exclude: Sequence[str]) -> dict[str, Any]:
    """Add what a host on Kubernetes needs to a task's ``config``. Other clouds ignore it.

    The first process of SkyPilot's pods ignores SIGTERM, and its hooks run only on a cluster's first pod.
    """
    pod = config.setdefault("kubernetes", {}).setdefault("pod_config", {}).setdefault("spec", {})
    containers = pod.setdefault("containers", [])
    if not containers or containers[0].get("name", "ray-node") != "ray-node":
        containers.insert(0, {})
    containers[0]["name"] = "ray-node"  # SkyPilot's own; without a name, it could be merged into a sidecar
    name_and_avoid_nodes(pod, exclude)
    hooks = [hook for hook in config.get("hooks", ()) if "preemption" in hook.get("events", ["preemption"])]
    pod.setdefault("terminationGracePeriodSeconds", GRACE_SECONDS + sum(hook.get("timeout", 600) for hook in hooks))
    lifecycle = containers[0].setdefault("lifecycle", {})
    own = lifecycle["preStop"]["exec"]["command"] if "preStop" in lifecycle else []
    agent = f"{AGENT} .* {job}"  # with hostPID, a pod sees the agents of other jobs
    patterns = [agent, SKYLET] if hooks else [agent]
    stops = [f"pkill -f -- '{each}'; while pgrep -f -- '{each}'; do sleep 1; done" for each in patterns]
    end = [END_POD] if pod.setdefault("shareProcessNamespace", not pod.get("hostPID")) else []
    lifecycle["preStop"] = {"exec": {"command": ["/bin/sh", "-c", "\n".join([*stops, shlex.join(own), *end])]}}
    return config


def _last_line(cluster: str) -> str:
    """Return the last line that a cluster's task has printed, or "". The log ends with the cluster."""
    import sky

    log = io.StringIO()
    with contextlib.suppress(Exception):  # the cluster may be gone already
        sky.tail_logs(cluster, None, follow=False, tail=50, output_stream=log)
    return "".join(re.findall(r"^\(.*?pid=.*?\) +(\S.*)", COLOURS.sub("", log.getvalue()), re.MULTILINE)[-1:]).strip()


def user_task(options: Options) -> dict[str, Any]:
    """Return the task in the user's file; empty without one. Raises ConfigError."""
    return read_mapping(options.task, "monarch.skypilot.task", "a SkyPilot task")


def check_task(options: Options) -> None:
    """Let SkyPilot parse the task, which needs no server. Raises ConfigError."""
    import sky

    task = SkyPilotScheduler(options, "").task("check", 1, ["python"])
    try:
        sky.Task.from_yaml_config(task)
    except ValueError as error:  # including its InvalidSkyPilotConfigError
        reason = COLOURS.sub("", message_of(error))
        raise ConfigError.must("monarch.skypilot", "describe a valid task", repr(options.task), cause=reason) from error


def specifies(options: Options, *fields: str) -> bool:
    """Return whether the options or the user's task set one of these resource fields, in every alternative."""
    resources = SkyPilotScheduler(options, "").task("", 1, [])["resources"]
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


def launch_cause(error: BaseException) -> str:
    """Return one line on a failed launch. SkyPilot's first line names what has failed, and its last one says why."""
    attempts = getattr(error, "failover_history", [error])
    if not attempts:  # nothing was tried, and the further lines are hints
        return COLOURS.sub("", one_line(error))
    details = COLOURS.sub("", str(attempts[-1])).strip().splitlines()[1:]
    return COLOURS.sub("", one_line(attempts[-1])) + (f" ({details[-1].strip(' .')})" if details else "")


def launch_error(error: BaseException) -> type[Exception]:
    """Classify a failed launch as temporary (NoCapacity), permanent (LaunchError) or unknown (JobEnded)."""
    import sky

    errors = sky.exceptions
    if isinstance(error, errors.ResourcesUnavailableError):
        # The history is empty if no cloud offers the resources, and has other errors if only checks have failed.
        history = getattr(error, "failover_history", [])
        tried = [str(attempt) for attempt in history if isinstance(attempt, errors.ResourcesUnavailableError)]
        hopeless = all(any(reason in attempt for reason in PERMANENT_REASONS) for attempt in tried)
        return LaunchError if hopeless else NoCapacity
    if isinstance(error, (errors.ApiServerConnectionError, errors.ServerTemporarilyUnavailableError)):
        return NoCapacity
    permanent = errors.NoCloudAccessError, errors.NotSupportedError, errors.VolumeNotFoundError, ValueError
    return LaunchError if isinstance(error, permanent) else JobEnded
