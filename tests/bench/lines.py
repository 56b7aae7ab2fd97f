"""Tokens a second of four replicas, by the rate of their lines: ``make bench-lines``, as root.

Whole runs of ``monarch-titan train`` in network namespaces, as in ``float8_tokens.py``, with short steps: what an
accelerator computes between two exchanges takes it much less time than an exchange over such lines. The ways take turns
over one rate, then over the next.
"""

from __future__ import annotations

import os
import sys

from tests.bench.common import Tables
from tests.bench.float8_tokens import EVERY_STEP, FLOAT8, OVERLAPPED, train
from tests.support.runs import warm

RATES = {"100 Mbit/s": "100mbit", "1 Gbit/s": "1gbit", "no limit": None}
SHORT = "training.seq_len=64"
WAYS = {
    "averaged at every step, fp32": [EVERY_STEP],
    "DiLoCo every 20 steps, FP8": [FLOAT8],
    "the same in two fragments that travel for 8 steps": OVERLAPPED,
}


def main() -> None:
    if os.geteuid() != 0:
        sys.exit("tests.bench.lines: namespaces and token buckets are root's to make.")
    tables = Tables(__spec__.name)
    warm.start()
    found: dict[str, list[float]] = {way: [] for way in WAYS}
    for name, rate in RATES.items():
        for way, options in WAYS.items():
            found[way].append(train([*options, SHORT], rate).tokens)
            print(f"{name}, {way}: {found[way][-1]:.0f} tokens/s", file=sys.stderr, flush=True)
    warm.stop()
    tables.begin("4 replicas, tokens/s", *RATES)
    for way, tokens in found.items():
        tables.row(way, *map(round, tokens))


if __name__ == "__main__":
    main()
