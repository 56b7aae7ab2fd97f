"""Whether the bytes that a replica counts in FP8 are those on the wire: each path inside a replica, on against off.

``make bench-float8-wire``, as root: two ranks alone in a network namespace, whose loopback interface counts everything
they send each other. What a path saves by the interface's counter must be what it saves by ours, but for headers.
Prints a table in Markdown.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from monarch_titan.config_registry import deepseek_v3_debug_diloco, llama3_debug_diloco
from monarch_titan.control.events import Step
from monarch_titan.training.trainer import MonarchTrainer
from tests.bench.common import ENVIRONMENT, Tables, events, short_run
from tests.support.clusters.network import SWITCH, network, transmitted
from tests.support.in_trainers.networked import trained_by

FIRST, LAST = 4, 12
"""Steps between which is counted."""
RANKS = 2
SENT = "sent after step"
CONFIG = f"""{short_run(__spec__.name, LAST)}
[fault_tolerance]
enable = false
[monarch]
num_replicas = 1
procs_per_host = {RANKS}
"""
LLAMA = ["torchtitan.config=llama3_counted"]
EXPERTS = [
    "torchtitan.config=deepseek_v3_counted",
    "parallelism.expert_parallel_degree=2",
    "training.disable_cuda_graphs=true",
]
PATHS = {"all_gather": LLAMA, "reduce_scatter": LLAMA, "expert_dispatch": EXPERTS}


class CountedTrainer(MonarchTrainer):
    """One that says after each step how much the interface has sent."""

    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        pass

    def train_step(self, data_iterator: object) -> None:
        super().train_step(data_iterator)
        print(f"{SENT} {self.step} {transmitted('lo')}", flush=True)


def llama3_counted() -> CountedTrainer.Config:
    return trained_by(CountedTrainer.Config, llama3_debug_diloco())


def deepseek_v3_counted() -> CountedTrainer.Config:
    return trained_by(CountedTrainer.Config, deepseek_v3_debug_diloco())


@dataclass(frozen=True, kw_only=True, slots=True)
class Sent:
    """Bytes of a step, of both ranks together."""

    by_interface: float
    counted: float
    """By the path that was on."""
    plain: float
    """That these were in their own dtype."""


def train(*options: str) -> Sent:
    """Train once in a namespace of its own."""
    with tempfile.TemporaryDirectory() as name, network(0):
        folder, config = Path(name) / "run", Path(name) / "counted.toml"
        config.write_text(CONFIG)
        train = [sys.executable, "-m", "monarch_titan", "train", str(config), f"dump_folder={folder}", *options]
        command = ["ip", "netns", "exec", SWITCH, *train]
        done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=600, check=False)
        if done.returncode:
            sys.exit(done.stdout[-3000:] + done.stderr[-3000:])
        log = (folder / "replica_0" / "rank_0.log").read_text().splitlines()
        sent = dict(map(int, line.removeprefix(SENT).split()) for line in log if line.startswith(SENT))
        steps = [step for step in events(folder, Step) if FIRST < step.step <= LAST]
        moved = [moved for step in steps for moved in step.float8.values()]
        count = LAST - FIRST
        return Sent(
            by_interface=(sent[LAST] - sent[FIRST]) / count,
            counted=RANKS * sum(each["bytes"] for each in moved) / count,
            plain=RANKS * sum(each["plain_bytes"] for each in moved) / count,
        )


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("tests.bench.float8_wire: namespaces are root's to make.")
    tables = Tables(__spec__.name)
    columns = ["path", "all that is sent, off", "on", "saved", "saved by our counters", "of float32, by them"]
    tables.begin(*columns, title="Megabytes of a step, both ranks together.")
    off = {model[0]: train(*model) for model in (LLAMA, EXPERTS)}
    for path, options in PATHS.items():
        base = off[options[0]]
        on = train(*options, f"float8_comm.{path}=true")
        saved, counted = base.by_interface - on.by_interface, on.plain - on.counted
        cells = (round(sent / 1e6, 3) for sent in (base.by_interface, on.by_interface, saved, counted))
        tables.row(path, *cells, round(on.counted / on.plain, 4))


if __name__ == "__main__":
    main()
