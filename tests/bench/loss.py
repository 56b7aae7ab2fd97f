"""The loss of DiLoCo after 100 outer steps, against averaging gradients in every step on the same tokens.

A training takes 1.5 minutes on one core, 8 with ``task=qwen3``, or 14 with Muon too. Finished trainings are kept
in ``outputs/bench/loss``, so the command continues after an interruption; remove the folder after changing the code.
An argument such as ``lr=1.0,momentum=0.5`` sets fields of ``Variant``.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor

import torch

from monarch_titan.options.sections import OuterOptimizer
from monarch_titan.runtime.file_io import write_atomically
from tests.bench.common import FIGURES, Tables, spread
from tests.bench.loss_tasks import TASKS
from tests.bench.loss_training import Variant, loss_of, train
from tests.support import ROOT

PICTURE = ROOT / ".assets" / "loss.svg"
BYTES_PER_SECOND = 1e9 / 8
DRAWN = ("sync_steps=5", "sync_steps=20", "sync_steps=100")
ORTHOGONALIZED = {
    "replicas=4": (0.008, 0.032),
    "replicas=8": (0.004, 0.008, 0.016),
    "task=qwen3,replicas=4": (0.002, 0.004, 0.008),
    "task=qwen3,replicas=8": (0.002, 0.004, 0.008),
    "float8=true,fragments=2,delay=2,kill_every=10": (0.008,),
    "muon=true": (0.008,),
}
VARIANTS = (
    "replicas=1",
    *DRAWN,
    "ramp=false",
    "lr=1.0,momentum=0.0",
    "replicas=2",
    *(f"replicas={count},{setting}" for count in (2, 4, 8) for setting in ("lr=0.5", "lr=1.0", "momentum=0.7")),
    "float8=true",
    *("fragments=2,delay=2", "fragments=2,delay=2,alpha=0.5"),
    *(f"{fault},make_up={is_on}" for fault in ("kill_every=10", "away=0.33") for is_on in ("false", "true")),
    "float8=true,fragments=2,delay=2,kill_every=10",
    *("task=qwen3,replicas=1", "task=qwen3,ramp=false"),
    # One replica at half speed: its windows are cut, or all wait and take about half the steps in the same time.
    *("slow=0.45", "steps=1050"),
    *(f"task=qwen3,replicas=1,inner_lr={rate}" for rate in (0.004, 0.016)),
    *(f"task=qwen3,replicas=1,muon=true,muon_momentum=0.95,inner_lr={rate}" for rate in (0.004, 0.008, 0.016)),
    "task=qwen3,muon=true,kill_every=10",
    *(f"replicas=1,muon=true,muon_momentum=0.95,inner_lr={rate}" for rate in (0.004, 0.008, 0.016, 0.032)),
    *(f"muon=true,inner_lr=0.008,kill_every=10,muon_momentum={momentum}" for momentum in (0.9, 0.95)),
    *(f"steps=1000,replicas=1,muon=true,inner_lr=0.008,split_qkv={split}" for split in ("false", "true")),
    # With and without orthogonalized updates, at three inner rates each.
    *(f"replicas=1,inner_lr={rate}" for rate in (0.008, 0.032)),
    *(
        f"{setting},inner_lr={rate},orthogonalize={is_on}"
        for setting, rates in ORTHOGONALIZED.items()
        for rate in rates
        for is_on in ("false", "true")
    ),
    "orthogonalize=true",  # without it, this rate is that of sync_steps=20
    *(f"task=wide,steps={steps},orthogonalize={is_on}" for steps in (200, 600) for is_on in ("false", "true")),
)


def parse(text):
    """Return the variant for ``field=value,...``. Raises ValueError."""
    fields = {name: value for name, _, value in (pair.partition("=") for pair in text.split(","))}
    if (task := fields.pop("task", "llama")) not in TASKS:
        raise ValueError(f"task must be one of {', '.join(TASKS)}, got {task!r}")
    try:
        given = {name: json.loads(value) for name, value in fields.items()}
        momentum = OuterOptimizer(orthogonalize=given.get("orthogonalize", False)).momentum
        return Variant(**{"task": task, "inner_lr": TASKS[task].inner_lr, "momentum": momentum} | given)
    except (TypeError, ValueError) as error:
        names = ", ".join(field.name for field in dataclasses.fields(Variant))
        raise ValueError(f"a variant must be field=value pairs of {names}, got {text!r}") from error


def path_of(variant, seed):
    """Return the file of a training's result. The texts depend on the version of torch."""
    return FIGURES / "loss" / torch.__version__ / f"{'_'.join(map(str, dataclasses.astuple(variant)))}_{seed}.json"


def train_and_save(job):
    torch.set_num_threads(1)
    torch.compiler.reset()  # each variant may have other shapes, and torch limits the recompilations
    path_of(*job).parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path_of(*job), json.dumps(train(*job, torch.compile(loss_of, dynamic=False))))


def train_missing(variants, seeds):
    """Run each training that has no result yet, one per core."""
    jobs = dict.fromkeys((each, seed) for seed in seeds for v in variants for each in (v.synchronous(), v))
    missing = [job for job in jobs if not path_of(*job).exists()]
    with ProcessPoolExecutor(len(os.sched_getaffinity(0)), multiprocessing.get_context("spawn")) as pool:
        for done, _ in enumerate(pool.map(train_and_save, missing), start=1):
            print(f"{done} of {len(missing)} trainings", flush=True)


def results(variant, seeds):
    return [json.loads(path_of(variant, seed).read_text(encoding="utf-8")) for seed in seeds]


def link_seconds(variant, payload):
    """Return the time to send one replica's bytes at 1 Gbit/s, without latency or overlap."""
    replicas = variant.replicas if variant.replicas > 1 else Variant.replicas
    sent = payload if variant.float8 else 2 * payload * (replicas - 1) / replicas  # a ring all-reduce
    return sent / BYTES_PER_SECOND


def draw_picture(seeds):
    from tests.bench.curves import draw

    names = {"averaging in every step": "replicas=1"} | {name.replace("=", " = "): name for name in DRAWN}
    curves = {
        label: [{tokens / 1e6: loss for tokens, loss in run["losses"][1:]} for run in results(parse(name), seeds)]
        for label, name in names.items()
    }
    title = f"Llama, 4 replicas: mean and range of {len(seeds)} seeds"
    draw(PICTURE, title, curves, "million tokens", "validation loss")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variants", nargs="*", default=VARIANTS)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    if not (seeds := range(options.first, options.first + options.seeds)):
        parser.error(f"--seeds must be at least 1, got {options.seeds}")
    try:
        variants = {name: parse(name) for name in options.variants}
    except ValueError as error:
        parser.error(str(error))
    train_missing(variants.values(), seeds)
    tables = Tables(__spec__.name)
    tables.begin("", "validation loss", "% above averaging in every step, same seed", "seconds at 1 Gbit/s")
    for name, variant in variants.items():
        runs, bases = results(variant, seeds), results(variant.synchronous(), seeds)
        losses = [run["losses"][-1][1] for run in runs]
        excess = [100 * (loss / base["losses"][-1][1] - 1) for loss, base in zip(losses, bases, strict=True)]
        tables.row(name, spread(losses, 3), spread(excess), round(link_seconds(variant, runs[0]["payload"]), 2))
    if variants.keys() >= set(DRAWN):
        draw_picture(seeds)


if __name__ == "__main__":
    main()
