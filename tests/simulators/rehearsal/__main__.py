"""Print the counts of a recipe as a table or, with ``--host-tb``, its memory on a host with that much free."""

from __future__ import annotations

import argparse

from tests.bench.common import Tables
from tests.simulators.rehearsal import HostIsFull, rehearse


def limits(recipe, options, host_bytes):
    try:
        counts = rehearse(recipe, *options, host_bytes=host_bytes, failures=True, allocator=True)
    except HostIsFull as error:
        (counts,) = error.args
    estimate, tables = counts["estimate"], Tables(__spec__.name)
    peaks = {**counts["host"], "validate": estimate["host_peak"]}
    tables.begin(recipe, *peaks)
    tables.row("host's peak, GB", *(round(size / 1e9) for size in peaks.values()))
    print(*estimate["host_warnings"], *counts["warnings"], sep="\n")
    if ours := counts["allocator"]:
        plain = rehearse(recipe, *options, plain=True, steps=6, allocator=True)["allocator"]
        tables.begin("torch's allocator", "smallest GPU, GiB", "waits of the host on the target GPU")
        for name, figures in {"TorchTitan alone": plain, "with outer steps": ours}.items():
            tables.row(name, figures["smallest"] / 2**30, figures["waits"])


def table(recipe, options):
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
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", nargs="+", help="a recipe, and its KEY=VALUE arguments")
    parser.add_argument("--host-tb", type=float)
    arguments = parser.parse_args()
    name, *overrides = arguments.job
    limits(name, overrides, arguments.host_tb * 1e12) if arguments.host_tb else table(name, overrides)
