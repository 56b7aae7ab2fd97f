"""Injected damage against what the guard catches, and the final validation loss: ``make bench-outliers``.

Real runs of 300 steps with the default DiLoCo. Damage hits replica 1 in step 190, unless its name says otherwise.
A run in which the guard finds nothing equals one without it bit for bit, so it is not repeated. The sum is checked
without the guard too.
"""

from __future__ import annotations

import argparse
import re
import shutil
import tempfile
from pathlib import Path

from monarch_titan.control.events import WRONG_SUM, OuterStep, OutlierFound, ReplicaFailed
from tests.bench.common import Tables
from tests.bench.outlier_runs import documents, final_loss, garbage, train, workplace, write
from tests.support.in_trainers.damage import damage

STEPS, SAVED, HIT, BATCH = 300, 180, 190, 4

ALL = '""'

DAMAGES = {
    "bit 30 of 1 weight": {"bit": 30, "tensor": "layers.0.feed_forward.w2"},
    "bit 25 of 64 weights in each tensor": {"bit": 25, "values": 64, "tensor": ALL},
    "bit 23 of 64 weights in each tensor": {"bit": 23, "values": 64, "tensor": ALL},
    "bit 30 of 1 gradient": {"bit": 30, "target": "gradient"},
    "bit 30 of 1 momentum": {"bit": 30, "target": "exp_avg"},
    "bit 30 of 1 second moment": {"bit": 30, "target": "exp_avg_sq"},
    "bit 29 of 64 second moments in each tensor": {"bit": 29, "values": 64, "target": "exp_avg_sq", "tensor": ALL},
    **{f"output weights x {scale:,}": {"scale": scale} for scale in (1.5, 3, 10, 1000)},
    "all weights x 1.5": {"scale": 1.5, "tensor": ALL},
    "gradients x 1,000": {"scale": 1000, "target": "gradient", "tensor": ALL},
    "momentum x 100": {"scale": 100, "target": "exp_avg", "tensor": ALL},
    "second moments x 1,000": {"scale": 1000, "target": "exp_avg_sq", "tensor": ALL},
    "output weights x 10 in one step of 100": {"scale": 10, "steps": [50, 150, 250]},
    "output weights x 10 in all replicas": {"scale": 10, "replicas": [*range(8)]},
    "output weights x 1,000 in all replicas": {"scale": 1000, "replicas": [*range(8)]},
    "bit 30 of 1 value of the sum": {"bit": 30, "target": "sum"},
    "bit 23 of 64 values of the sum in all replicas": {
        "bit": 23,
        "values": 64,
        "target": "sum",
        "replicas": [*range(8)],
    },
    "the sum x 0.5 in all replicas": {"scale": 0.5, "target": "sum", "replicas": [*range(8)]},
    "40 steps of garbage in one shard": {"shards": [1]},
    "40 steps of garbage in all shards": {"shards": range(8)},
}


class Bench:
    def __init__(self, folder, replicas, options):
        self._folder, self._replicas = folder, replicas
        self._texts, held_out = documents("llama", (STEPS + 100) * BATCH * replicas)
        self._options = (
            *(f"monarch.num_replicas={replicas}", f"monarch.min_replicas={replicas}", *options),
            *("checkpoint.enable=true", f"checkpoint.interval={SAVED}", "monarch.recovery.max_failures=4"),
            *("validator.enable=true", f"validator.freq={STEPS}", "validator.steps=-1"),
            *("monarch.shard_validation=true", "validator.dataloader.dataset=local_text"),
            f"validator.dataloader.dataset_path={write(folder / 'held_out.jsonl', held_out[:256])}",
            f"dataloader.dataset_path={write(folder / 'texts.jsonl', self._texts)}",
        )
        self.undisturbed = train(folder / f"undisturbed_{replicas}", *self._options)

    def run(self, harm, mode):
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        if "shards" in harm:
            texts, step = list(self._texts), BATCH * self._replicas
            for number in range(HIT * step, (HIT + 40) * step):
                texts[number] = garbage(number) if number % self._replicas in harm["shards"] else texts[number]
            options = [f"dataloader.dataset_path={write(folder / 'texts.jsonl', texts)}"]
        elif "steps" in harm:
            options = damage(**harm)
        else:
            later = shutil.ignore_patterns(f"step-{STEPS}", "events.jsonl")
            shutil.copytree(self.undisturbed.folder, folder / "run", ignore=later)
            options = damage(steps=[HIT], **harm)
        return train(folder, *self._options, *options, f"monarch.recovery.outliers={mode}")

    def row(self, name):
        guarded = self.run(DAMAGES[name], "leave_out")
        found = guarded.events(OutlierFound)
        plain = self.run(DAMAGES[name], "off") if found or guarded.events(ReplicaFailed) else guarded
        caught = [*dict.fromkeys(figure.replace("_", " ") for each in found for figure in each.values)]
        caught += [f"{each.action}: {each.cause[:40]}" for each in guarded.events(ReplicaFailed)]
        caught += dict.fromkeys(each.action for each in found)
        if any(WRONG_SUM in (each.error or "") for each in guarded.events(OuterStep)):
            caught.append("wrong sum")
        return name, ", ".join(caught) or "nothing", self._change(plain), self._change(guarded)

    def _change(self, run):
        return (
            f"{final_loss(run, STEPS) / final_loss(self.undisturbed, STEPS) - 1:+.2%}"
            if run.finish() == 0
            else "run failed"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--only", default="", help="a regular expression for the names of the damages")
    parser.add_argument("--option", action="append", default=[], help="an override for all runs")
    arguments, tables = parser.parse_args(), Tables(__spec__.name)
    with workplace(2) as (folder, pool):
        for replicas in arguments.replicas:
            bench = Bench(folder, replicas, arguments.option)
            title = f"{replicas} replicas; the undisturbed loss is {final_loss(bench.undisturbed, STEPS):.4f}"
            tables.begin("damage", "caught", "loss without the guard", "with it", title=title)
            names = [name for name in DAMAGES if re.search(arguments.only, name)]
            for row in pool.map(bench.row, names):
                tables.row(*row)


if __name__ == "__main__":
    main()
