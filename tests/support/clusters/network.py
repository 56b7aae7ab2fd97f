"""Network namespaces for the replicas or ranks of one test, joined by a switch, whose lines can be slow or cut.

Made for one test and removed after it, whatever happens; only root can. Nothing in them reaches another machine.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import multiprocessing
import os
import select
import signal
import struct
import subprocess
import time
from collections import deque
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PREFIX = f"mt{os.getpid()}r"
"""Of the namespaces' names, then the number of who is in it."""
SWITCH = f"{PREFIX}s"
INTERFACE = "wire0"
PACKET = 65000
"""Bytes, at most, of one that goes a long way."""
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
"""Of Linux: make an interface whose packets this process carries, without a header of its own."""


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


@contextlib.contextmanager
def far_apart(seconds: float) -> Generator[list[str]]:
    """Two namespaces as in :func:`network`, between which a packet is under way for this long; no limit on the rate."""
    names, carriers, lines = [f"{PREFIX}{number}" for number in range(2)], [], []
    try:
        for number, name in enumerate(names):
            ip("netns", "add", name)
            with ThreadPoolExecutor(1) as thread:  # which alone enters the namespace
                lines.append(thread.submit(_tunnel, f"/run/netns/{name}").result())
            ip("-n", name, "addr", "add", f"{address(number)}/24", "dev", INTERFACE)
            ip("-n", name, "link", "set", INTERFACE, "mtu", str(PACKET), "txqueuelen", "10000", "up")
            ip("-n", name, "link", "set", "lo", "up")
        for ends in (lines, lines[::-1]):
            carriers.append(multiprocessing.get_context("fork").Process(target=_carry, args=(*ends, seconds)))
            carriers[-1].start()
        yield names
    finally:
        for carrier in carriers:
            carrier.kill()
            carrier.join()
        for line in lines:
            os.close(line)
        for name in names:
            ip("netns", "delete", name)


def divide(count: int, rate: str) -> None:
    """Have the namespaces of a :func:`network` from number ``count`` on reach the others over one line of this rate."""
    ip("-n", SWITCH, "link", "add", "bridge1", "type", "bridge")
    ip("-n", SWITCH, "link", "add", "line0", "type", "veth", "peer", "name", "line1")
    for number in range(2):
        ip("-n", SWITCH, "link", "set", f"line{number}", "master", f"bridge{number}", "up")
        shape(SWITCH, f"line{number}", rate)
    ip("-n", SWITCH, "link", "set", "bridge1", "up")
    for number in range(count, 2 * count):
        ip("-n", SWITCH, "link", "set", f"port{number}", "master", "bridge1")


def _tunnel(namespace: str) -> int:
    """The end of an interface of a namespace at which its packets can be read and written."""
    enter(namespace)
    end = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH", INTERFACE.encode(), IFF_TUN | IFF_NO_PI))
    return end


def _carry(source: int, target: int, seconds: float) -> None:
    """Pass packets on, each after this long."""
    under_way: deque[tuple[float, bytes]] = deque()
    while True:
        while under_way and under_way[0][0] <= time.monotonic():
            os.write(target, under_way.popleft()[1])
        wait = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        if select.select([source], [], [], wait)[0]:
            packet = os.read(source, PACKET)
            under_way.append((time.monotonic() + seconds, packet))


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
