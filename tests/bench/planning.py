"""What ``monarch-titan plan`` says of runs that are measured here: ``make bench-planning``, as root.

Replicas train in network namespaces whose lines have a rate. What an accelerator would compute in a step is a wait, so
that replicas do not fight for this machine's cores; exchanges, deaths and restarts are real. The plan is told what
``--speed`` and ``--recovery`` say: how fast one replica of these ranks is alone, and how soon one that was killed is
back. Both are measured first, in runs that are not in the table.
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import monarch_titan as mt
from monarch_titan.control.events import FaultInjected, OuterStep, Quorum, ReplicaRejoined
from monarch_titan.estimate.plan import DAY, PlanAssumptions, plan
from tests.bench.common import Tables, events, short_run
from tests.bench.models import llama3
from tests.support.clusters.network import PREFIX, SWITCH, network
from tests.support.in_trainers.networked import NetworkedTrainer, trained_by
from tests.support.runs import warm
from tests.support.runs.harness import TrainingRun
from tests.support.titan import model_of, option, shrink

STEP_SECONDS = 0.5
SKIPPED = 2
"""Outer steps at the beginning that are not counted."""
FLOAT8 = ("float8_comm.between_replicas=true",)
FRAGMENTS = ("fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=4")


@dataclass(frozen=True, kw_only=True, slots=True)
class Setting:
    """What is varied."""

    replicas: int = 3
    ranks: int = 1
    sync_steps: int = 5
    """1 for gradients that are averaged at every step."""
    megabits: int = 25
    """A second, out of each replica and into it."""
    windows: int = 8
    kills: int = 0
    options: tuple[str, ...] = ()

    @property
    def overrides(self) -> list[str]:
        """How a run is told of it."""
        steps = self.sync_steps * self.windows
        # In the middles of windows, of each replica in turn.
        between = steps // (self.kills + 1)
        middles = [between * (kill + 1) // self.sync_steps * self.sync_steps + 2 for kill in range(self.kills)]
        faults = [f"SIGKILL replica {1 + at % (self.replicas - 1)} at step {step}" for at, step in enumerate(middles)]
        method = ["fault_tolerance.semi_sync_method=none"] if self.sync_steps == 1 else []
        return [
            f"training.steps={steps}",
            f"monarch.num_replicas={self.replicas}",
            f"monarch.procs_per_host={self.ranks}",
            f"fault_tolerance.sync_steps={max(2, self.sync_steps)}",
            f"monarch.faults.schedule={faults}",
            *("monarch.recovery.copy_interval=0", "monarch.recovery.heal_within_window=false"),
            *method,
            "training.seq_len=32",
            *self.options,
        ]

    def __str__(self) -> str:
        """All but the number of replicas and ranks."""
        often = "every step" if self.sync_steps == 1 else f"every {self.sync_steps} steps"
        extra = [name for options, name in ((FLOAT8, "FP8"), (FRAGMENTS, "2 fragments")) if options[0] in self.options]
        how = ", ".join([often, *extra])
        return f"{how}; {self.megabits} Mbit/s; {self.kills} kills"


SETTINGS = [
    Setting(replicas=2),
    Setting(),
    Setting(replicas=4),
    Setting(replicas=6),
    Setting(replicas=2, ranks=2),
    Setting(sync_steps=1, megabits=250, windows=40),
    Setting(sync_steps=1, windows=12),
    Setting(sync_steps=20, windows=5),
    Setting(megabits=250, windows=12),
    Setting(megabits=8, windows=5),
    Setting(options=FLOAT8),
    Setting(sync_steps=10, windows=6, options=FRAGMENTS),
    Setting(windows=20, kills=2),
    Setting(windows=20, kills=4),
    Setting(megabits=250, sync_steps=10, windows=12, kills=3),
    Setting(replicas=4, megabits=250, windows=24, kills=6),
]


def paced() -> NetworkedTrainer.Config:
    """A model that takes long to exchange and next to nothing to train, 1.7 million parameters in one layer."""
    config = llama3()
    shrink(model_of(config), layers=1, dim=384, heads=4)
    return trained_by(NetworkedTrainer.Config, config)


CONFIG = short_run(__spec__.name, 1).replace('dataset = "local_text"', f'record = "."\nbatch_seconds = {STEP_SECONDS}')


@dataclass(frozen=True, kw_only=True, slots=True)
class Run:
    """What came of a run."""

    batches: float
    """A second that went into the model, of the first ranks of all replicas."""
    seconds: float
    recoveries: list[float]
    """Seconds from each kill until the replica asks for a quorum again."""


def config_file(folder: Path) -> Path:
    path = folder / "paced.toml"
    path.write_text(CONFIG)
    return path


def train(setting: Setting) -> Run:
    """Train once, in namespaces made for it."""
    with tempfile.TemporaryDirectory() as name, network(setting.replicas, f"{setting.megabits}mbit"):
        return _measured(train_in(Path(name), setting))


def train_in(folder: Path, setting: Setting) -> Path:
    """Train once, in the namespaces that there are; the run's folder."""
    options = [*setting.overrides, f"prefix={PREFIX}", "torchtitan.config=paced"]
    with TrainingRun(folder, *options, config=config_file(folder), namespace=SWITCH) as run:
        if run.finish(600):
            sys.exit(run.terminal()[-3000:])
    return run.folder


def _measured(folder: Path) -> Run:
    steps = [event for event in events(folder, OuterStep) if event.committed and event.replica == 0]
    first, last = steps[SKIPPED - 1], steps[-1]
    ready = [(event.time - event.seconds, event.replica) for event in events(folder, Quorum)]
    ready += [(event.time, event.replica) for event in events(folder, ReplicaRejoined)]
    return Run(
        batches=(sum(last.seen_batches) - sum(first.seen_batches)) / (last.time - first.time),
        seconds=last.time - first.time,
        recoveries=[
            min(time - fault.time for time, replica in ready if replica == fault.replica and time > fault.time)
            for fault in events(folder, FaultInjected)
        ],
    )


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("tests.bench.planning: namespaces and token buckets are root's to make.")
    tables = Tables(__spec__.name)
    warm.start()
    try:
        alone = {
            ranks: train(Setting(replicas=1, ranks=ranks, megabits=250, windows=6)).batches
            for ranks in sorted({setting.ranks for setting in SETTINGS})
        }
        recovery = statistics.median(train(Setting(megabits=250, windows=20, kills=4)).recoveries)
        speeds = " and ".join(f"{speed:.2f} with {ranks}" for ranks, speed in alone.items())
        title = f"Batches a second: one replica alone has {speeds} ranks, and is back {recovery:.1f} s after a kill"
        tables.begin("replicas x ranks", "averages, line", "measured", "planned", "off by, %", title=title)
        errors = []
        for setting in SETTINGS:
            run = train(setting)
            planned = predict(setting, run, alone[setting.ranks], recovery)
            errors.append(planned / run.batches - 1)
            size, figures = f"{setting.replicas} x {setting.ranks}", (run.batches, planned)
            tables.row(size, str(setting), *(round(each, 2) for each in figures), round(100 * errors[-1]))
    finally:
        warm.stop()
    tables.begin("median error, %", "largest")
    tables.row(*(round(100 * find(map(abs, errors)), 1) for find in (statistics.median, max)))


def predict(setting: Setting, run: Run, alone: float, recovery: float) -> float:
    """Batches a second, by the plan."""
    with tempfile.TemporaryDirectory() as name:
        config = mt.load(config_file(Path(name)), *setting.overrides, "torchtitan.config=paced")
    tokens = option(config, "training.seq_len") * option(config, "training.local_batch_size")
    failures = setting.kills / setting.replicas / run.seconds
    found = plan(
        config,
        gpu="H100-80GB",
        hosts=None,
        assumed=PlanAssumptions(
            days=1 / (DAY * failures) if failures else 1e9,
            recovery=recovery,
            network=setting.megabits * 1e6 / 8 / setting.ranks,
            speed=alone * tokens,
        ),
    )
    return found.speed * found.kept * setting.replicas / tokens


if __name__ == "__main__":
    main()
