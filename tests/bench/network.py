"""Hosts with a slow and a fast network: the duration of the link test, and the bytes that cross each interface.

The hosts are network namespaces, so this needs root. It takes about four minutes.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
import time
from pathlib import Path

from monarch_titan.control.events import OuterStep, ReplicaFailed, ReplicaStarted
from monarch_titan.gpu_check.cluster import link_findings
from monarch_titan.launch.network.data_network import DataNetwork
from monarch_titan.launch.network.links import LinkTest
from tests.bench.common import Tables
from tests.support.clusters.network import INTERFACE, SWITCH, ip, network, shape
from tests.support.clusters.openssh import on_hosts
from tests.support.clusters.probe_hosts import (
    FAST,
    add_fast_network,
    as_controller,
    break_link,
    fast_address,
    probe_hosts,
    sent_bytes,
)
from tests.support.runs import warm
from tests.support.runs.harness import TrainingRun, kill

HOSTS = 32


def fix_neighbours(names: list[str]) -> None:
    """Use static ARP entries. All namespaces share one table, whose default size is too small for all pairs."""
    hardware = [f"02:00:00:00:00:{number:02x}" for number in range(len(names))]
    entries = [f"neigh add {fast_address(number)} lladdr {each} dev {FAST}\n" for number, each in enumerate(hardware)]
    for name, own in zip(names, hardware, strict=True):
        ip("-n", name, "link", "set", FAST, "address", own)
        subprocess.run(["ip", "-n", name, "-batch", "-"], input="".join(entries), text=True, check=True)


def links(tables: Tables) -> None:
    tables.begin(f"{HOSTS} hosts", "seconds", "result")
    with network(HOSTS, "20mbit") as names:
        add_fast_network(names)
        fix_neighbours(names)
        for name in names:
            shape(name, FAST, "100mbit")  # two cores can fill 16 such links at once
        with probe_hosts(names) as hosts:

            def link_test(title: str) -> None:
                began = time.monotonic()
                report = as_controller(LinkTest(hosts).run())
                seconds = time.monotonic() - began
                lines = [f"{each.subject}: {each.message}" for each in link_findings(report, seconds)]
                tables.row(title, round(seconds, 1), "; ".join(lines))

            began, choice = time.monotonic(), DataNetwork()
            as_controller(choice.choose(lambda: hosts))
            tables.row("choice of the network", round(time.monotonic() - began, 1), choice.summary)
            link_test("link test")
            shape(names[5], FAST, "10mbit")
            ip("-n", SWITCH, "link", "set", "fabric17", "nomaster")
            break_link(names, 8, 23)
            link_test("link test with node5 slow, node17 cut off and node8 - node23 broken")


def traffic(tables: Tables) -> None:
    tables.begin("sent by replica 0", "outer steps", "seconds", "slow interface, bytes", "fast interface, bytes")
    options = (
        "monarch.num_replicas=2",
        "monarch.min_replicas=1",
        "training.steps=100000",
        "dataloader.batch_seconds=0.2",
    )
    with tempfile.TemporaryDirectory() as folder, network(2, "20mbit") as names:
        add_fast_network(names)
        with TrainingRun(Path(folder), *on_hosts(names), *options, namespace=SWITCH) as run:

            def joint_steps(since: float) -> int:
                steps = [step for step in run.events(OuterStep) if step.replica == 0 and step.time > since]
                return sum(step.committed and step.participants == 2 for step in steps)

            def measure(title: str, steps: int) -> None:
                host, began = run.started(0).hosts[0], time.time()
                before = {interface: sent_bytes(host, interface) for interface in (INTERFACE, FAST)}
                run.wait_until(lambda: time.sleep(0.2) or joint_steps(began) >= steps)
                sent = [sent_bytes(host, interface) - count for interface, count in before.items()]
                tables.row(title, steps, round(time.time() - began, 1), *sent)

            run.wait_until(lambda: time.sleep(0.2) or joint_steps(0) >= 2)
            measure("exchanges", 5)
            kill(*run.started(1).pids.values())
            run.wait_for(ReplicaStarted, lambda event: event.attempt == 1)
            measure("healing of replica 1", 1)
            measure("exchanges after healing", 5)
            ip("-n", SWITCH, "link", "set", "fabric1", "nomaster")
            measure("exchanges after the fast network fails", 5)
            assert len(run.events(ReplicaFailed)) == 1, run.terminal()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["links", "traffic"])
    only, tables = parser.parse_args().only, Tables(__spec__.name)
    if only != "traffic":
        links(tables)
    if only != "links":
        warm.start()
        try:
            traffic(tables)
        finally:
            warm.stop()


if __name__ == "__main__":
    main()
