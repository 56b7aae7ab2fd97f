"""Light hosts for link tests: a probe server in each network namespace, and a second network between them."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor

from monarch_titan.host.probe_server import ProbeServer
from monarch_titan.launch.network.probe import ProbeAddress
from tests.support.clusters.network import SWITCH, address, enter, ip, transmitted

FAST, FAST_SUBNET = "fast0", "10.98.0.0/24"


def fast_address(number: int) -> str:
    return f"10.98.0.{number + 1}"


def add_fast_network(names: list[str]) -> None:
    """Connect namespaces by a second, unlimited network on which the controller has no address."""
    ip("-n", SWITCH, "link", "add", "fabric", "up", "type", "bridge")
    for number, name in enumerate(names):
        ip("-n", SWITCH, "link", "add", f"fabric{number}", "type", "veth", "peer", "name", FAST, "netns", name)
        ip("-n", SWITCH, "link", "set", f"fabric{number}", "master", "fabric", "up")
        ip("-n", name, "addr", "add", f"{fast_address(number)}/24", "dev", FAST)
        ip("-n", name, "link", "set", FAST, "up")
    # The kernel reports the carrier up to a second later, or when it is asked.
    deadline = time.monotonic() + 60
    for number, name in enumerate(names):
        while "state UP" not in subprocess.check_output(["ip", "-n", name, "link", "show", FAST], text=True):
            assert time.monotonic() < deadline
        ip("-n", SWITCH, "link", "show", f"fabric{number}")


def sent_bytes(name: str, interface: str) -> int:
    with ThreadPoolExecutor(1, initializer=enter, initargs=(f"/run/netns/{name}",)) as thread:
        return thread.submit(transmitted, interface).result()


@contextlib.contextmanager
def probe_hosts(names: list[str], network: str = "") -> Generator[dict[ProbeAddress, str]]:
    """Run a probe server in each namespace. The hosts are named node0, node1 and so on."""
    with contextlib.ExitStack() as stack:
        outputs = []
        for number, name in enumerate(names):
            command = ["ip", "netns", "exec", name, sys.executable, "-m", __name__, address(number), network]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            outputs.append(stack.enter_context(process).stdout or ())
        lines = [next(line for line in output if line.startswith("[")) for output in outputs]
        yield {ProbeAddress(*json.loads(line)): f"node{number}" for number, line in enumerate(lines)}


if __name__ == "__main__":
    with ProbeServer(sys.argv[1], sys.argv[2] or None) as server:
        print(json.dumps(server.probe), flush=True)
        sys.stdin.read()
