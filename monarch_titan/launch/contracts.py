"""What a scheduler has to do: run one command on each of some hosts. The hosts call the controller themselves.

What starting processes needs of hosts, beyond what the controller knows of them.

Ports that are still free when somebody serves them, however much later that is.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from monarch_titan.control.contracts import Allocation, Launcher, LaunchError

if TYPE_CHECKING:
    from monarch.actor import HostMesh

PATIENCE_SECONDS = 60.0
"""The longest that a scheduler's command may take."""


class CommandFailed(RuntimeError):
    """A scheduler's command did not do what it was asked for; the message has its name and its last word."""


class JobEnded(RuntimeError):
    """A job is over before its hosts have called; the message says which and why. Another one may do better."""


class Scheduler(Protocol):
    """Submits jobs. All calls may raise whatever goes wrong at the moment, and LaunchError for what never will go."""

    async def submit(self, name: str, hosts: int, command: Sequence[str], without: Sequence[str] = ()) -> str:
        """Have the command run once on each of so many hosts, on none of those ``without`` which it is to do; what the
        scheduler calls the job."""

    async def waits_for(self, job: str) -> str:
        """Why it has no hosts yet, in a few words; "" when it runs.

        Raises LaunchError when it never will, and JobEnded.
        """

    async def seconds_left(self, job: str) -> float | None:
        """Until the scheduler ends a job that runs; None where it has no time limit."""

    async def cancel(self, job: str) -> None:
        """End it, wherever it is. It may be over."""

    def described(self, name: str, hosts: int, command: Sequence[str]) -> str:
        """What ``submit`` would do, as a person would type it."""


def in_an_image(command: Sequence[str]) -> list[str]:
    """The same command for machines whose Python is another one."""
    return ["python", *command[1:]]


async def output_of(*command: str, text: str = "", environment: Mapping[str, str] | None = None) -> str:
    """What a command prints that reads this text.

    Raises CommandFailed, and LaunchError where there is no such command.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment,
            start_new_session=True,  # Ctrl-C is for the run
        )
    except FileNotFoundError:
        raise LaunchError(f"there is no command {command[0]} on this machine") from None
    try:
        printed, complaint = await asyncio.wait_for(process.communicate(text.encode()), PATIENCE_SECONDS)
    except TimeoutError:
        raise CommandFailed(f"{command[0]} gave no answer within {PATIENCE_SECONDS:g} s") from None
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        lines = complaint.decode(errors="replace").strip().splitlines() or [f"exit code {process.returncode}"]
        raise CommandFailed(f"{command[0]}: {lines[-1].removeprefix(f'{command[0]}: ')}")
    return printed.decode(errors="replace").strip()


ADDRESS = "MONARCH_TITAN_ADDRESS"
"""Variable in which processes find the address of their host, at which those on other hosts reach them."""


HOST_NAME = "MONARCH_TITAN_HOST_NAME"
"""Variable with what the scheduler calls a host, where that is not the host's own name."""


class MeshAllocation(Allocation, Protocol):
    """Hosts on which Monarch can start processes."""

    @property
    def hosts(self) -> HostMesh:
        """All of them, as one mesh."""

    @property
    def address(self) -> str:
        """Of the first of them."""

    @property
    def environment(self) -> dict[str, str]:
        """What processes there need in theirs, such as which accelerators are the replica's."""

    @property
    def start(self) -> list[str] | None:
        """The command that starts a process there; None for the controller's own machine."""

    async def end_of(self, host: int, pid: int) -> None:
        """Wait until a process of one of the hosts, counted from 0, has ended. For those of other machines."""

    async def exit_code(self, pid: int) -> int | None:
        """How a process there has ended, where its host knows."""


class MeshLauncher(Launcher, Protocol):
    """Lends such hosts."""

    @property
    def address(self) -> str:
        """Under which hosts reach what runs beside the controller."""

    async def allocate(self, name: str) -> MeshAllocation: ...

    def signal(self, host: str, pid: int, number: int) -> None:
        """Send a signal to a process of a host that is lent. Raises ProcessLookupError where it is known to be gone."""


def reserved_port(address: str = "") -> tuple[int, socket.socket]:
    """A port of this address that goes to nobody who takes any, as long as the socket is open.

    Whoever names the port can serve it, with ``SO_REUSEADDR``, which all servers set; and again after they have ended.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((address, 0))
    return holder.getsockname()[1], holder
