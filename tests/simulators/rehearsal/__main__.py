"""Print a recipe's peak on the GPU and, with ``--host-tb``, those on a host with that much free memory."""

import argparse

from tests.simulators.rehearsal import rehearse

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("job", nargs="+", help="a recipe, and its KEY=VALUE arguments")
parser.add_argument("--host-tb", type=float, default=0)
arguments = parser.parse_args()
counts = rehearse(*arguments.job, host_bytes=arguments.host_tb * 1e12, failures=bool(arguments.host_tb))
estimate = counts["estimate"]
print(f"GPU, GiB: {counts['peak'] / 2**30:.1f}; validate {estimate['peak'] / 2**30:.1f}")
peaks = {**counts["host"], "validate": estimate["host_peak"]}
print("host, GB:", "; ".join(f"{name} {size / 1e9:.0f}" for name, size in peaks.items()))
print(*estimate["host_warnings"], *counts["warnings"], sep="\n")
