"""Outer steps of two regions that a slow line joins, as root: all with all, or each region first.

Whole runs of ``monarch-titan train``, six replicas in network namespaces on two switches; the two ways take turns. What
crosses is counted by the line's interface.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from monarch_titan.control.events import OuterStep
from tests.bench.common import Tables, events, spread
from tests.bench.planning import Setting, train_in
from tests.support.clusters.network import SWITCH, divide, network
from tests.support.runs import warm

NEAR = 3
RATE = "10mbit"
ROUNDS, SKIPPED = 3, 2
WAYS = {"all with all": 0, "each region first": NEAR}


def crossed() -> int:
    """Bytes that one region has sent to the other."""
    path = "/sys/class/net/line0/statistics/tx_bytes"
    found = subprocess.run(["ip", "netns", "exec", SWITCH, "cat", path], check=True, capture_output=True, text=True)
    return int(found.stdout)


def train(near: int) -> tuple[list[float], float]:
    """Seconds of the outer steps of a run, and megabytes that cross for each."""
    options = ("float8_comm.between_replicas=true", f"fault_tolerance.replicas_per_region={near}")
    with tempfile.TemporaryDirectory() as name, network(2 * NEAR):
        divide(NEAR, RATE)
        folder = train_in(Path(name), Setting(replicas=2 * NEAR, windows=8, options=options))
        steps = [event for event in events(folder, OuterStep) if event.committed and event.replica == 0]
        return [step.seconds for step in steps[SKIPPED:]], crossed() / len(steps) / 1e6


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("tests.bench.regions: namespaces and token buckets are root's to make.")
    tables = Tables(__spec__.name)
    warm.start()
    found: dict[str, list[tuple[list[float], float]]] = {way: [] for way in WAYS}
    for _ in range(ROUNDS):
        for way, near in WAYS.items():
            found[way].append(train(near))
    warm.stop()
    tables.begin(f"2 regions of {NEAR} replicas, {RATE} between them", "an outer step, s", "MB that cross each way")
    for way, runs in found.items():
        seconds = [second for of_run, _ in runs for second in of_run]
        tables.row(way, spread(seconds, 2), round(statistics.median(crossing for _, crossing in runs), 2))


if __name__ == "__main__":
    main()
