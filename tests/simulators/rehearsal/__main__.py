"""Print the counts of a recipe as a table."""

from __future__ import annotations

import sys

from tests.bench.common import Tables
from tests.simulators.rehearsal import rehearse


def main(recipe, *options):
    counts, tables = rehearse(recipe, *options, steps=5), Tables(__spec__.name)
    tables.begin(
        recipe,
        "collectives",
        "GB sent",
        "waits of the host",
        "GB to the host",
        "GB from it",
        "peak, GiB",
        "host's seconds",
    )
    for name, part in counts["parts"].items():
        sizes = (
            round(part["sent"] / 1e9, 2),
            part["waits"],
            round(part["to_host"] / 1e9, 2),
            round(part["from_host"] / 1e9, 2),
        )
        tables.row(name, part["collectives"], *sizes, round(part["peak"] / 2**30, 1), round(part["seconds"], 2))
    exchange = counts["parts"]["outer step"]
    passes = (exchange["traffic"] + counts["parts"]["step"]["traffic"]) / (4 * counts["parameters"])
    print(f"\nthe exchange: {exchange['kernels']:,} launches after the backward pass, {passes:.1f} passes over memory")
    print(f"{counts['parameters']:,} parameters in {counts['tensors']} tensors")
    print(f"{counts['written'] / 1e9:.2f} GB written for a checkpoint, {counts['slots'] / 1e9:.2f} GB of host memory")
    print(f"validate: {counts['estimate']['peak'] / 2**30:.1f} GiB")


if __name__ == "__main__":
    main(*sys.argv[1:])
