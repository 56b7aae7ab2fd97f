"""The loss of DiLoCo after 100 outer steps, against averaging gradients in every step on the same tokens.

A training takes about 3 minutes on one core. Finished trainings are kept in ``outputs/bench/loss``, so the command
continues after an interruption. An argument such as ``lr=1.0,momentum=0.5`` sets fields of ``Variant``.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import tomllib

import torch

from monarch_titan.control.files import write_atomically
from tests.bench.common import FIGURES, Tables, spread
from tests.bench.loss_training import Variant, train

VARIANTS = (
    "lr=0.7,momentum=0.9",
    "lr=1.0,momentum=0.7",
    "lr=1.0,momentum=0.5",
    "lr=0.7,momentum=0.5",
    "lr=1.0,momentum=0.0",
)


def final_loss(variant: Variant, seed: int) -> float:
    path = FIGURES / "loss" / f"{'_'.join(map(str, dataclasses.astuple(variant)))}_{seed}.json"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, json.dumps(train(variant, seed)))
    return json.loads(path.read_text())["losses"][-1][1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variants", nargs="*", default=VARIANTS)
    parser.add_argument("--seeds", type=int, default=3)
    options, tables = parser.parse_args(), Tables(__spec__.name)
    torch.set_num_threads(1)
    tables.begin("", "validation loss", "averaging in every step", "ratio, same seed")
    for name in options.variants:
        variant = Variant(**tomllib.loads(name.replace(",", "\n")))
        synchronous = Variant(task=variant.task, steps=variant.steps, replicas=1)
        pairs = [(final_loss(variant, seed), final_loss(synchronous, seed)) for seed in range(options.seeds)]
        columns = [*zip(*pairs, strict=True), [loss / base for loss, base in pairs]]
        tables.row(name, *(spread(column, 3) for column in columns))


if __name__ == "__main__":
    main()
