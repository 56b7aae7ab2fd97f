"""Interfaces of schedulers, launchers and allocations, and the functions that their implementations share.

A scheduler only runs one command, the host agent, on each host of a job. The agents connect to the controller,
enter its working directory and write the job's log. docs/reference/clusters.md has the whole contract.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from monarch_titan.control.contracts import HostAllocation, HostLauncher, HostShortage, HostsLost, LaunchError
from monarch_titan.runtime.secret_values import fully_redacted
from monarch_titan.runtime.timeouts import COMMAND_SECONDS, MAX_POLL_SECONDS, POLL_SECONDS

if TYPE_CHECKING:
    from monarch.actor import HostMesh

    from monarch_titan.checkpoints.bucket.transfers import TransferHost
    from monarch_titan.launch.network.probe import ProbeAddress


ADDRESS = "MONARCH_TITAN_ADDRESS"
"""Environment variable with the address at which other hosts reach this host."""

HOST_NAME = "MONARCH_TITAN_HOST_NAME"
"""Environment variable with the scheduler's name for this host, if that differs from the hostname."""

HOST_INDEX = "MONARCH_TITAN_HOST"
"""Environment variable with this host's index in its job, if the scheduler has no variable for that."""

LEFT_THE_JOB = "the scheduler has taken it out of the job"


class CommandFailed(RuntimeError):
    """A scheduler's command failed. The message has its name and its last lines of error output."""


class JobEnded(HostsLost, RuntimeError):
    """A job ended before its hosts connected. The message names the job and the reason; a new job may succeed."""


class HostUnreachable(JobEnded):
    """The job of one host has ended."""

    def __init__(self, host: str, reason: str) -> None:
        super().__init__(f"{host}: {reason}")
        self.host = host
        self.reason = reason


class NoCapacity(JobEnded):
    """A job ended only because no hosts are free. It is resubmitted later, and no failure is counted."""


class Scheduler(Protocol):
    """Submits jobs. Calls raise CommandFailed for a temporary error, which is retried, and else LaunchError.

    Two attributes are optional. ``frees_single_hosts`` says that a job outlives any of its hosts, and that a host is
    free once its agent exits. ``own_hosts`` lists machines that belong to the run, and each gets a job of its own.
    """

    @property
    def requests_gpus(self) -> bool:
        """Whether jobs request GPUs, so that a host without any is faulty."""

    async def submit(self, name: str, hosts: int, command: Sequence[str], exclude: Sequence[str] = ()) -> str:
        """Run the command once on each of ``hosts`` hosts, avoiding those in ``exclude``; return the job id.

        Each call gets a new ``name`` with a random part, such as ``replica0-3fa9c1``.
        """

    async def pending_reason(self, job: str) -> str:
        """Return why the job has no hosts yet, or "" if it is running.

        Raises LaunchError if the job can never start, and JobEnded if it has ended.
        """

    async def seconds_left(self, job: str) -> float | None:
        """Return the time until a running job reaches its time limit, or None if it has no limit."""

    async def cancel(self, job: str) -> None:
        """Cancel a job, whether it is pending, running or finished."""

    def dry_run(self, name: str, hosts: int, command: Sequence[str]) -> str:
        """Return the command or manifest that ``submit`` would use."""


@runtime_checkable
class OneAllocation(Protocol):
    """A scheduler whose ``own_hosts`` are those of the controller's own job. They end with it, and none is added."""

    own_hosts: list[str]

    async def hosts_left(self) -> list[str]:
        """Remove the hosts that the job has lost from ``own_hosts``, and return the others."""


@runtime_checkable
class LimitsMemory(Protocol):
    """A scheduler whose memory limit kills the agent together with the ranks, so that only the scheduler can tell."""

    async def memory_kill(self, job: str, index: int) -> str | None:
        """Return the message if that limit has killed a job's host, "" after any other end, and None while it runs."""


def job_owner(name: str) -> str:
    """Return the replica or spare that a job was submitted for: its name without the random part."""
    return name.partition("-")[0]


def job_log(name: str) -> str:
    """Return the log of a job's hosts, relative to the run's folder. All jobs of a replica append to it."""
    return f"hosts/{job_owner(name)}.log"


def poll_interval(waited: float) -> float:
    """Return the seconds between questions about a job that has waited for this many seconds."""
    return min(max(POLL_SECONDS, waited / 2), MAX_POLL_SECONDS)


def with_image_python(command: Sequence[str]) -> list[str]:
    """Return the command with the ``python`` of a container or VM image instead of this interpreter."""
    return ["python", *command[1:]]


async def output_of(*command: str, text: str = "", environment: Mapping[str, str] | None = None) -> str:
    """Run a command with ``text`` as its input and return its output.

    Raises CommandFailed, or LaunchError if the command does not exist.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment,
            start_new_session=True,  # Ctrl-C must reach only the controller
        )
    except FileNotFoundError:
        raise LaunchError(f"command {command[0]} was not found on this host") from None
    try:
        stdout, stderr = await asyncio.wait_for(process.communicate(text.encode()), COMMAND_SECONDS)
    except TimeoutError:
        raise CommandFailed(f"{command[0]} did not answer within {COMMAND_SECONDS:g} s") from None
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        lines = stderr.decode(errors="replace").strip().splitlines() or [f"exit code {process.returncode}"]
        reasons = [line.removeprefix(f"{command[0]}: ").removeprefix("error: ") for line in lines[-3:]]
        raise CommandFailed(f"{command[0]}: {fully_redacted('; '.join(reasons))}")
    return stdout.decode(errors="replace").strip()


class MeshAllocation(HostAllocation, Protocol):
    """Hosts on which Monarch can start processes."""

    @property
    def hosts(self) -> HostMesh:
        """All hosts as one mesh."""

    @property
    def address(self) -> str:
        """Address of the first host."""

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables for the processes, such as the replica's visible GPUs."""

    @property
    def start(self) -> list[str] | None:
        """Command that starts a process on the hosts; None for the controller's host, which has no agent."""

    @property
    def probes(self) -> Sequence[ProbeAddress | None]:
        """The probe server of each host, or None if it has none."""

    async def diagnose_links(self, cause: str) -> str:
        """Add the result of a link test to the cause of a failed start. A host that fails the test counts as lost."""

    def stay_after_sigterm(self, *, stay: bool) -> None:
        """Tell the agents whether to keep serving once they have had SIGTERM. By default they leave."""

    async def wait_for_exit(self, host: int, pid: int) -> None:
        """Wait until the agent of the host with this index reports the exit of a process."""

    async def first_exit(self, start: str) -> int:
        """Wait until an agent reports the exit of a process of a replica's start, and return its exit code."""

    async def exit_code(self, pid: int) -> int | None:
        """Return the exit code of a dead process, or None if no agent knows it."""


class MeshLauncher(HostLauncher, Protocol):
    """Allocates hosts on which Monarch can start processes."""

    @property
    def address(self) -> str:
        """Address at which hosts reach the controller."""

    async def allocate(self, name: str) -> MeshAllocation: ...

    def be_patient_if(self, condition: Callable[[], bool]) -> None:
        """While the condition holds, let ``allocate`` wait instead of raising the error of a job."""

    @property
    def shortage(self) -> HostShortage | None:
        """None unless the hosts are those of one allocation."""

    def stop_preloading(self) -> None:
        """Let the hosts of later allocations fork their processes from a server that has imported no library."""

    def keep_jobs(self, *, same_process: bool = False) -> None:
        """Leave the jobs to the next controller, instead of cancelling them at the end."""

    def movers(self) -> Sequence[TransferHost]:
        """Return the hosts whose agents can upload and download files now."""

    def signal(self, host: str, pid: int, number: int) -> None:
        """Send a signal to a process on an allocated host. May raise ProcessLookupError if it has exited."""


def reserved_port(address: str = "") -> tuple[int, socket.socket]:
    """Reserve a port: the kernel does not assign it automatically while the returned socket is open.

    A server can still bind it by number, also after a restart, with ``SO_REUSEADDR``, which all our servers set.
    """
    holder = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((address, 0))
    return holder.getsockname()[1], holder


def other_reserved_port(address: str, used: Collection[int]) -> tuple[int, socket.socket]:
    """Reserve a port as ``reserved_port`` does, but none of ``used``."""
    with contextlib.ExitStack() as rejected:
        while True:
            port, holder = reserved_port(address)
            if port not in used:
                return port, holder
            rejected.enter_context(holder)  # so that the kernel offers another


def host_name() -> str:
    """Return the scheduler's name for this host, which can differ from its hostname."""
    return os.environ.get(HOST_NAME) or os.environ.get("SLURMD_NODENAME") or socket.gethostname()
