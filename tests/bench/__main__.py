"""All that the documentation's figures come from, one after the other: ``make bench``, as root.

Takes hours. What each prints is a table, and the same is in ``outputs/bench`` as JSON. One that fails does not
keep the others from running.
"""

from __future__ import annotations

import subprocess
import sys
import time

from tests.bench.common import FIGURES

BENCHES = [
    "data",
    "month",
    "repairs",
    "frequent_faults",
    "events_of_a_month",
    "compare",
    "faults_on_slurm",
    "loss",
    "loss_published",
    "outliers",
    "kernels",
    "float8_link",
    "float8_training",
]


def main() -> int:
    failed = []
    for name in BENCHES:
        begin = time.monotonic()
        print(f"\n# make bench-{name.replace('_', '-')}\n", flush=True)
        if subprocess.run([sys.executable, "-m", f"tests.bench.{name}"], check=False).returncode:
            failed.append(name)
        print(f"\nIn {(time.monotonic() - begin) / 60:.0f} minutes.", flush=True)
    print(f"\nAll figures are in {FIGURES}." + (f" Failed: {', '.join(failed)}." if failed else ""))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
