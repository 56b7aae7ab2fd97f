"""All-reduces of four ranks over a slow line and over none: fp32, bfloat16 and one byte an element.

``make bench-float8-link``, as root: each rank is a process in a network namespace of its own, joined to the others by a
switch, and a token bucket lets 1 Gbit/s out of each namespace and 1 Gbit/s into it. The kinds take turns, and a time is
the slowest rank's, from values in memory to values in memory. Bytes are those of the program's own counters and those
of the namespace's interface, which counts headers and acknowledgements too. Prints a table in Markdown.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist

from monarch_titan.float8 import collectives
from monarch_titan.float8.collectives import PairWire
from monarch_titan.float8.format import BlockFormat
from tests.bench.common import Tables, spread
from tests.support.clusters.network import INTERFACE, address, network, transmitted

RANKS = 4
RATE = "1gbit"
SIZES = (8 << 20, 1 << 20, 1 << 16, 1 << 12)
TURNS = 15
TIMEOUT = 240


# A rank -------------------------------------------------------------------------------------------------------------


def kinds(group: dist.ProcessGroupGloo, rank: int, numel: int) -> dict[str, Callable[[], int]]:
    """What reduces a tensor, by its name; each returns the bytes that this rank should have sent for it."""
    values = torch.randn(numel, generator=torch.Generator().manual_seed(rank))
    wire = PairWire(group, rank, RANKS)

    def plain(dtype: torch.dtype) -> Callable[[], int]:
        buffer = values.to(dtype)

        def reduce() -> int:
            group.allreduce([buffer]).wait()
            buffer.div_(RANKS)  # or it would grow over the turns
            return 2 * (RANKS - 1) * buffer.nbytes // RANKS  # a ring's

        return reduce

    def quantized(element: str, feedback: bool) -> Callable[[], int]:
        buffer, carried, format = values.clone(), torch.zeros_like(values), BlockFormat(element=element)

        def reduce() -> int:
            return collectives.all_reduce(buffer, wire, format)

        def reduce_with_feedback() -> int:
            total = collectives.all_reduce_with_feedback(buffer, carried, wire, format)
            carried.copy_(buffer)
            total.read(buffer)
            return total.sent

        return reduce_with_feedback if feedback else reduce

    return {
        "fp32": plain(torch.float32),
        "bf16": plain(torch.bfloat16),
        "e4m3": quantized("e4m3", False),
        "int8": quantized("int8", False),
        "e4m3, error feedback": quantized("e4m3", True),
    }


def work(rank: int, address: str) -> None:
    """One rank, in its namespace; the first writes what all of them have measured to its standard output."""
    torch.set_num_threads(1)
    store = dist.TCPStore(address, 29500, RANKS, rank == 0, timedelta(seconds=60))
    group = dist.ProcessGroupGloo(store, rank, RANKS, timedelta(seconds=60))
    found: dict[str, list[list[float]]] = {}
    for numel in SIZES:
        turns = kinds(group, rank, numel)
        for turn in range(TURNS + 1):
            for name, reduce in turns.items():
                group.barrier().wait()
                before, begin = transmitted(), time.perf_counter()
                sent = reduce()
                seconds, counted = time.perf_counter() - begin, transmitted() - before
                measured = torch.tensor([seconds, sent, counted], dtype=torch.float64)
                everybody = [torch.empty_like(measured) for _ in range(RANKS)]
                group.allgather([everybody], [measured]).wait()
                if turn:  # the first touches memory for the first time
                    row = torch.stack(everybody).amax(0).tolist()
                    found.setdefault(f"{numel} {name}", []).append(row)
    if rank == 0:
        print(json.dumps(found))


# All ranks ------------------------------------------------------------------------------------------------------------


def measure(rate: str | None) -> dict[str, list[list[float]]]:
    """Rows of seconds, bytes by our counters and bytes by the interface's, by size and kind."""
    with network(RANKS, rate) as names:
        ranks = []
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": INTERFACE, "OMP_NUM_THREADS": "1"}
        try:
            for rank, name in enumerate(names):
                command = ["ip", "netns", "exec", name, sys.executable, "-m", __spec__.name, str(rank), address(0)]
                ranks.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
            printed, _ = ranks[0].communicate(timeout=TIMEOUT)
            return json.loads(printed)
        finally:
            for process in ranks:
                process.kill()
                process.wait()


def table(tables: Tables, line: str, found: dict[str, list[list[float]]]) -> None:
    columns = [f"{line}: elements", "kind", "ms", "of bf16's time", "of fp32's time"]
    tables.begin(*columns, "bytes an element", "by the interface")
    for key, rows in found.items():
        size, name = key.split(" ", 1)
        numel = int(size)
        seconds, sent, counted = ([row[index] for row in rows] for index in range(3))

        def faster(than: str, size: str = size, seconds: list[float] = seconds) -> float:
            ratios = [other[0] / mine for other, mine in zip(found[f"{size} {than}"], seconds, strict=True)]
            return round(statistics.median(ratios), 2)

        milliseconds = spread([1000 * value for value in seconds])
        wire = (round(statistics.median(values) / numel, 3) for values in (sent, counted))
        tables.row(numel, name, milliseconds, faster("bf16"), faster("fp32"), *wire)


def main() -> None:
    if len(sys.argv) == 3:
        return work(int(sys.argv[1]), sys.argv[2])
    if os.geteuid() != 0:
        sys.exit("tests.bench.float8_link: namespaces and token buckets are root's to make.")
    tables = Tables(__spec__.name)
    for line, rate in ((f"{RATE[:-4]} Gbit/s", RATE), ("no limit", None)):
        table(tables, line, measure(rate))


if __name__ == "__main__":
    main()
