"""Tokens a second of four replicas, by the rate of their lines: ``make bench-lines``, as root.

Whole runs of ``monarch-titan train``, whose replicas put themselves into network namespaces. Their steps are short:
what an accelerator computes between two exchanges takes it much less time than an exchange over such lines. The ways
take turns over one rate, then over the next.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from monarch_titan.config_registry import llama3_debug_diloco
from monarch_titan.control.events import Step
from tests.bench.common import Tables, events, short_run
from tests.support.clusters.network import PREFIX, SWITCH, network
from tests.support.in_trainers.networked import NetworkedTrainer, trained_by
from tests.support.runs import warm
from tests.support.runs.harness import TrainingRun

REPLICAS = 4
FIRST, LAST = 20, 60
"""Inner steps between which is measured: two outer steps of DiLoCo."""
CONFIG = f"""{short_run(__spec__.name, LAST)}
[fault_tolerance]
sync_steps = 20
[monarch]
num_replicas = {REPLICAS}
procs_per_host = 1
"""
RATES = {"100 Mbit/s": "100mbit", "1 Gbit/s": "1gbit", "no limit": None}
FLOAT8 = "float8_comm.between_replicas=true"
WAYS = {
    "averaged at every step, fp32": ["fault_tolerance.semi_sync_method=none"],
    "DiLoCo every 20 steps, FP8": [FLOAT8],
    "the same in two fragments that travel for 8 steps": [
        FLOAT8,
        "fault_tolerance.num_fragments=2",
        "fault_tolerance.fragment_sync_delay=8",
    ],
}


def networked() -> NetworkedTrainer.Config:
    """What the runs are laid over."""
    return trained_by(NetworkedTrainer.Config, llama3_debug_diloco())


def tokens_per_second(options: Sequence[str], rate: str | None) -> float:
    """Train once, in namespaces made for it, whose lines have this rate."""
    options = [*options, "training.seq_len=64", f"prefix={PREFIX}", "torchtitan.config=networked"]
    with tempfile.TemporaryDirectory() as name, network(REPLICAS, rate):
        config = Path(name) / "lines.toml"
        config.write_text(CONFIG)
        with TrainingRun(Path(name), *options, config=config, namespace=SWITCH) as run:
            if run.finish(600):
                sys.exit(run.terminal()[-3000:])
        steps = {step.step: step for step in events(run.folder, Step) if step.replica == 0}
    return REPLICAS * steps[LAST].tokens * (LAST - FIRST) / (steps[LAST].time - steps[FIRST].time)


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("tests.bench.lines: namespaces and token buckets are root's to make.")
    tables = Tables(__spec__.name)
    warm.start()
    found: dict[str, list[float]] = {way: [] for way in WAYS}
    for name, rate in RATES.items():
        for way, options in WAYS.items():
            found[way].append(tokens_per_second(options, rate))
            print(f"{name}, {way}: {found[way][-1]:.0f} tokens/s", file=sys.stderr, flush=True)
    warm.stop()
    tables.begin("4 replicas, tokens/s", *RATES)
    for way, tokens in found.items():
        tables.row(way, *map(round, tokens))


if __name__ == "__main__":
    main()
