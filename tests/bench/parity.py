"""Whether replicas that meet every 20 steps learn what replicas learn that meet at every step, also while they fail.

Four replicas read the same tokens in the same order in all runs of a seed: with gradients averaged at every step, with
DiLoCo, and with DiLoCo while processes are killed. Compared is the loss of text that none of them trains on, after each
window: what a replica reads after a failure is another text than it would have read then, harder or easier.

Losses are those after as many tokens in the model. What a failure costs in time is for ``soak.py`` to say.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import numpy

from monarch_titan.control.events import FaultInjected, OuterStep, Validation
from monarch_titan.monitor.chaos_verdict import Soak
from tests.bench.common import HEAL_AT_OUTER_STEPS, Tables, events, monarch, spread
from tests.bench.curves import draw

ROOT = Path(__file__).parents[2]
CONFIG, PLOT = ROOT / "configs" / "local.toml", ROOT / ".assets" / "parity.svg"
STEPS = 160
MORE_STEPS = 60
"""Three windows, to make up for those that are lost with replicas that are killed."""
REPLICAS = 4
WINDOWS = [REPLICAS * step for step in range(20, STEPS + 1, 20)]
"""Batches that the model has seen after each window of all replicas."""
OVERRIDES = (
    f"monarch.num_replicas={REPLICAS}",
    "monarch.procs_per_host=1",
    "lr_scheduler.decay_ratio=0",  # how far a run is in its schedule does not matter
    "training.seq_len=64",
    "training.local_batch_size=2",
    "monarch.compare_replicas=outer_step",
    *HEAL_AT_OUTER_STEPS,
    "validator.enable=true",
    "validator.freq=20",
    "validator.steps=16",
    "validator.dataloader.dataset=local_text",
    f"validator.dataloader.dataset_path={ROOT / 'monarch_titan'}",
)
# One in each window after the first, of each replica in turn.
KILLS = [f"SIGKILL replica {number % REPLICAS} rank 0 at step {30 + 20 * number}" for number in range(7)]
VARIANTS = {
    "every step": (f"training.steps={STEPS}", "fault_tolerance.semi_sync_method=none"),
    "DiLoCo(20)": (f"training.steps={STEPS}",),
    "DiLoCo(20), faults": (f"training.steps={STEPS + MORE_STEPS}", f"monarch.faults.schedule={KILLS}"),
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Run:
    """One training."""

    losses: dict[int, float]
    """Of the text held out, by batches that the model has seen; between two measurements if need be."""
    faults: int
    wrong: int
    """Batches lost or repeated."""

    @property
    def final(self) -> float:
        """Loss after all batches."""
        return self.losses[WINDOWS[-1]]


def train(variant: str, seed: int) -> Run:
    """Train once."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        given = [*OVERRIDES, *VARIANTS[variant], f"debug.seed={seed}"]
        monarch(CONFIG, folder, given, timeout=900)
        soak, seen, losses = Soak(), {}, {}
        for step in events(folder, OuterStep):
            soak(step)
            seen[step.step] = sum(step.seen_batches)
        for event in events(folder, Validation):
            if event.step in seen:  # TorchTitan validates after the first step, too
                losses.setdefault(seen[event.step], []).append(event.loss)
        assert max(losses) >= WINDOWS[-1], f"{folder} has seen only {max(losses)} batches"
        measured = [statistics.fmean(losses[batches]) for batches in sorted(losses)]
        verdict = soak.verdict()
        return Run(
            losses=dict(zip(WINDOWS, numpy.interp(WINDOWS, sorted(losses), measured), strict=True)),
            faults=len(events(folder, FaultInjected)),
            wrong=verdict.lost + verdict.repeated,
        )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    tables = Tables(__spec__.name)
    runs: dict[str, list[Run]] = {variant: [] for variant in VARIANTS}
    for seed in seeds:
        for variant, of_seeds in runs.items():
            of_seeds.append(train(variant, seed))
            print(f"seed {seed}, {variant}: {of_seeds[-1].final:.4f}, {of_seeds[-1].faults} faults", flush=True)
    losses = {variant: [run.losses for run in of_seeds] for variant, of_seeds in runs.items()}
    title = f"4 replicas, debug model, {len(seeds)} seeds"
    draw(PLOT, title, losses, "batches that the model has seen", "loss of text held out")
    after = f"loss after {WINDOWS[-1]} batches"
    tables.begin("4 replicas", after, "to every step, same seed", "faults", "batches wrong")
    for variant, of_seeds in runs.items():
        pairs = zip(of_seeds, runs["every step"], strict=True)
        ratios = [run.final / base.final for run, base in pairs]
        faults, wrong = sum(run.faults for run in of_seeds), sum(run.wrong for run in of_seeds)
        tables.row(variant, spread([run.final for run in of_seeds], 3), spread(ratios, 3), faults, wrong)
    return 0


if __name__ == "__main__":
    sys.exit(main())
