"""Network namespaces for the replicas or ranks of one test, joined by a switch, whose lines can be slow or cut.

Made for one test and removed after it, whatever happens; only root can. Nothing in them reaches another machine.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Generator
from pathlib import Path

PREFIX = f"mt{os.getpid()}r"
"""Of the namespaces' names, then the number of who is in it."""
SWITCH = f"{PREFIX}s"
INTERFACE = "wire0"


def address(number: int | None = None) -> str:
    """Of whoever has this number, or of the switch."""
    return f"10.99.0.{254 if number is None else number + 1}"


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True)


def power_off(number: int) -> None:
    """Cut a host's line and then kill its processes, so that no peer sees a connection close."""
    ip("-n", SWITCH, "link", "set", f"port{number}", "down")
    kill_processes(number)


def kill_processes(number: int) -> None:
    """Kill all processes of a host. Some may be exiting by themselves."""
    deadline = time.monotonic() + 60
    while pids := subprocess.check_output(["ip", "netns", "pids", f"{PREFIX}{number}"], timeout=60).split():
        assert time.monotonic() < deadline, pids
        for kind in (signal.SIGSTOP, signal.SIGKILL):  # none may react to the end of another
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), kind)


def power_on(number: int) -> None:
    ip("-n", SWITCH, "link", "set", f"port{number}", "up")


def shape(namespace: str, interface: str, rate: str, burst: str = "512kb") -> None:
    """Have a token bucket let so much out of an interface, such as ``1gbit``."""
    bucket = ("tbf", "rate", rate, "burst", burst, "latency", "100ms")
    command = ["ip", "netns", "exec", namespace, "tc", "qdisc", "replace", "dev", interface, "root", *bucket]
    subprocess.run(command, check=True, capture_output=True, text=True)


@contextlib.contextmanager
def network(count: int, rate: str | None = None) -> Generator[list[str]]:
    """So many namespaces, each with its address on ``INTERFACE``, and one of the switch between them; their names.

    Args:
        rate: what a token bucket lets out of each namespace and into it, such as ``1gbit``; None for no limit.
    """
    names = [f"{PREFIX}{number}" for number in range(count)]
    made: list[str] = []
    try:
        for name in (SWITCH, *names):
            ip("netns", "add", name)
            made.append(name)
        ip("-n", SWITCH, "link", "add", "bridge0", "type", "bridge")
        ip("-n", SWITCH, "addr", "add", f"{address()}/24", "dev", "bridge0")
        for interface in ("bridge0", "lo"):
            ip("-n", SWITCH, "link", "set", interface, "up")
        for number, name in enumerate(names):
            port = f"port{number}"
            ip("-n", SWITCH, "link", "add", port, "type", "veth", "peer", "name", INTERFACE, "netns", name)
            ip("-n", SWITCH, "link", "set", port, "master", "bridge0", "up")
            ip("-n", name, "addr", "add", f"{address(number)}/24", "dev", INTERFACE)
            ip("-n", name, "link", "set", INTERFACE, "up")
            ip("-n", name, "link", "set", "lo", "up")
            if rate is not None:
                shape(SWITCH, port, rate)
                shape(name, INTERFACE, rate)
        yield names
    finally:
        for name in made:
            ip("netns", "delete", name)


def enter(path: str) -> None:
    """Move this thread, and those that it starts, into a namespace. What is connected already stays so."""
    with open(path, encoding="utf-8") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), "setns")


def transmitted(interface: str = INTERFACE) -> int:
    """Bytes that have left through an interface of this thread's namespace."""
    lines = Path("/proc/thread-self/net/dev").read_text(encoding="utf-8").splitlines()
    (counts,) = (line.partition(":")[2].split() for line in lines if line.strip().startswith(f"{interface}:"))
    return int(counts[8])
