"""A run on three hosts and a controller, each in its own network namespace, and ways to take the controller away."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Generator
from pathlib import Path

from monarch_titan.control.events import OuterStep, Resumed, Step
from tests.support.clusters.network import SWITCH, address, ip, network
from tests.support.clusters.openssh import over_ssh
from tests.support.runs.harness import TrainingRun, kill

HOSTS = CONTROLLER = 3
"""Number of hosts, and the number of the controller's namespace."""


@contextlib.contextmanager
def endless_run(folder: Path, *options: str) -> Generator[TrainingRun]:
    """Yield a run without periodic checkpoints, once all its replicas train."""
    with network(HOSTS + 1) as names:
        hosts = over_ssh(names[:HOSTS])
        fixed = ("training.steps=100000", "checkpoint.interval=100000", "monarch.host_check=none")
        controller = f"monarch.controller_address={address(CONTROLLER)}"
        with TrainingRun(folder, *hosts, *fixed, controller, *options, namespace=names[CONTROLLER]) as run:
            wait_for_all(run)
            yield run


def wait_for_all(run: TrainingRun) -> None:
    """Wait until each replica has reported a contribution to a further outer step of all replicas."""
    since = time.time()
    for replica in range(HOSTS):
        run.wait_for(
            OuterStep,
            lambda step, replica=replica: (
                (step.replica, step.participants) == (replica, HOSTS)
                and step.time > since
                and step.committed
                and step.contributed
            ),
        )


@contextlib.contextmanager
def unplugged(number: int) -> Generator[None]:
    """Drop all packets from and to a namespace."""
    ip("-n", SWITCH, "link", "set", f"port{number}", "nomaster")
    yield
    ip("-n", SWITCH, "link", "set", f"port{number}", "master", "bridge0")


@contextlib.contextmanager
def restarted(run: TrainingRun) -> Generator[tuple[float, Resumed]]:
    """Kill the controller within a window, and run the same command. Yield the time of the kill and the checkpoint."""
    since = time.time()
    window = run.wait_for(OuterStep, lambda step: step.time > since)
    run.wait_for(Step, lambda step: step.step >= window.step + 2)
    killed = time.time()
    kill(run.process.pid)
    run.process.wait(30)
    with run:
        yield killed, run.wait_for(Resumed)
