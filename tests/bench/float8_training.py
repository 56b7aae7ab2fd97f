"""What FP8 communication does to the loss: debug models, 2 replicas x 2 ranks, DiLoCo(20), each path on against off.

``python -m tests.bench.float8_training FOLDER`` trains what FOLDER does not hold yet, one run after the other, and
writes tables to standard output and a picture of each recipe to ``recipes``. ``--seeds`` says how often, ``--minutes``
how long new runs are started: the rest is for another call.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from monarch_titan.control.events import OuterStep, RunFinished, Step
from tests.bench.common import Tables, events, monarch
from tests.bench.curves import draw, smoothed
from tests.support import ROOT

PICTURES = ROOT / ".assets"
SHARED = [
    "monarch.num_replicas=2",
    "monarch.procs_per_host=2",
    "training.seq_len=32",
    "metrics.log_freq=1",
    "lr_scheduler.warmup_steps=5",
]
LAST = 20
"""Steps whose mean is called the final loss."""


def on(*paths: str) -> list[str]:
    return [f"float8_comm.{path}=true" for path in paths]


@dataclass(frozen=True, kw_only=True, slots=True)
class Experiment:
    """A recipe, trained in several ways."""

    recipe: str
    steps: int
    options: list[str]
    arms: dict[str, list[str]]
    """What is in FP8 -> the options that say so. The first arm is the one to compare with, the last has all of it.
    These two are trained with every seed, which says how far runs are apart anyway, the others with the first."""

    def seeds(self, arm: str, seeds: range) -> range:
        """With which an arm is trained."""
        first, *_, last = self.arms
        return seeds if arm in (first, last) else seeds[:1]


EXPERIMENTS = [
    Experiment(
        recipe="llama3_debug",
        steps=500,
        options=[],
        arms={
            "nothing": [],
            "all_gather": on("all_gather"),
            "reduce_scatter": on("reduce_scatter"),
            "between_replicas": on("between_replicas"),
            "all three": on("all_gather", "reduce_scatter", "between_replicas"),
        },
    ),
    Experiment(
        recipe="deepseek_v3_debug",
        steps=200,
        options=["parallelism.expert_parallel_degree=2"],
        arms={
            "nothing": [],
            "all four": on("all_gather", "reduce_scatter", "expert_dispatch", "between_replicas"),
        },
    ),
]


class Runs:
    """The runs that a folder holds."""

    def __init__(self, root: Path, seeds: int) -> None:
        self._root, self.seeds = root, range(1, seeds + 1)

    def folder(self, experiment: Experiment, arm: str, seed: int) -> Path:
        return self._root / f"{experiment.recipe}-{experiment.steps}-{seed}-{arm.replace(' ', '-')}"

    def ended(self, experiment: Experiment, arm: str, seed: int) -> bool:
        folder = self.folder(experiment, arm, seed)
        return (folder / "events.jsonl").exists() and any(
            event.status == "succeeded" for event in events(folder, RunFinished)
        )

    def losses(self, experiment: Experiment, arm: str, seed: int) -> list[float]:
        """Of each step, the mean over replicas; none of a run that has not ended well."""
        if not self.ended(experiment, arm, seed):
            return []
        found: dict[int, list[float]] = {}
        for step in events(self.folder(experiment, arm, seed), Step):
            found.setdefault(step.step, []).append(step.loss)
        return [statistics.fmean(found[step]) for step in sorted(found)]

    def train(self, experiment: Experiment, arm: str, seed: int) -> None:
        """Train once, unless it is there."""
        if not self.ended(experiment, arm, seed):
            options = [*SHARED, *experiment.options, *experiment.arms[arm]]
            given = [*options, f"training.steps={experiment.steps}", f"debug.seed={seed}"]
            folder = self.folder(experiment, arm, seed)
            begin = time.monotonic()
            monarch(Path(experiment.recipe), folder, given, timeout=1800)
            final = _final(self.losses(experiment, arm, seed))
            print(f"{folder.name}: {final:.4f}, {time.monotonic() - begin:.0f} s", file=sys.stderr, flush=True)

    def bytes(self, experiment: Experiment, arm: str) -> str:
        """Of each path, how much of the bytes in its own dtype was sent."""
        sent: dict[str, list[float]] = {}
        folder = self.folder(experiment, arm, 1)
        for step in events(folder, Step) if self.ended(experiment, arm, 1) else ():
            for path, moved in step.float8.items():
                total = sent.setdefault(path, [0, 0])
                total[0] += moved["bytes"]
                total[1] += moved["plain_bytes"]
        return ", ".join(f"{path} {given / plain:.4f}" for path, (given, plain) in sent.items())

    def outer_bytes(self, experiment: Experiment, arm: str) -> int:
        """Of one outer step, given or sent by a replica; 0 without a run."""
        if not self.ended(experiment, arm, 1):
            return 0
        return events(self.folder(experiment, arm, 1), OuterStep)[-1].bytes


def _final(losses: list[float]) -> float:
    return statistics.fmean(losses[-LAST:])


def table(tables: Tables, runs: Runs, experiment: Experiment) -> None:
    """Rows: an arm's final losses, seed by seed, and how far they are from the first arm's."""
    heads = ["in FP8", *(f"seed {seed}" for seed in runs.seeds), "to the first row, mean (range)"]
    heads += ["bytes, of float32", "of an outer step"]
    tables.begin(*heads, title=f"`{experiment.recipe}`, {experiment.steps} steps, mean loss of the last {LAST}:")
    first = next(iter(experiment.arms))
    plain = {seed: runs.losses(experiment, first, seed) for seed in runs.seeds}
    for arm in experiment.arms:
        own = {seed: runs.losses(experiment, arm, seed) for seed in runs.seeds}
        cells = [f"{_final(losses):.4f}" if losses else "" for losses in own.values()]
        moved = [_final(own[seed]) - _final(plain[seed]) for seed in runs.seeds if own[seed] and plain[seed]]
        difference = f"{statistics.mean(moved):+.4f} ({min(moved):+.4f} to {max(moved):+.4f})" if moved else ""
        cells += ["" if arm == first else difference, runs.bytes(experiment, arm)]
        tables.row(arm, *cells, runs.outer_bytes(experiment, arm))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?", default=Path("outputs/float8_training"))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--minutes", type=float, default=float("inf"))
    parser.add_argument("--recipe", choices=[experiment.recipe for experiment in EXPERIMENTS])
    given = parser.parse_args()
    chosen = [experiment for experiment in EXPERIMENTS if given.recipe in (None, experiment.recipe)]
    runs, until = Runs(given.folder, given.seeds), time.monotonic() + 60 * given.minutes
    for seed in runs.seeds:
        for experiment in chosen:
            for arm in experiment.arms:
                if time.monotonic() < until and seed in experiment.seeds(arm, runs.seeds):
                    runs.train(experiment, arm, seed)
    tables = Tables(__spec__.name)
    for experiment in chosen:
        table(tables, runs, experiment)
        curves = {
            arm: [smoothed(losses) for seed in runs.seeds if (losses := runs.losses(experiment, arm, seed))]
            for arm in experiment.arms
        }
        title = f"{experiment.recipe}, 2 replicas x 2 ranks, in FP8:"
        draw(PICTURES / f"float8_communication_{experiment.recipe}.svg", title, curves, "inner step")
    return 0


if __name__ == "__main__":
    sys.exit(main())
