"""The useful share of paid GPU hours with smaller replicas during repairs, simulated: ``make bench-repairs``."""

import argparse
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from monarch_titan.config.loader import load
from monarch_titan.config.resolve import resolving
from monarch_titan.plugin.sizes import possible_sizes
from tests.bench.common import Tables
from tests.simulators.month.case import HOUR, Case
from tests.simulators.month.faults import generated, traced
from tests.simulators.month.resized import Resized
from tests.simulators.month.rivals import FAST, PLAIN, fastest

DEEPSEEK = "deepseek_v3_671b_float8_1024"
LAYOUTS = [("llama3_70b_diloco", 1, 8), (DEEPSEEK, 1, 32), (DEEPSEEK, 2, 16), (DEEPSEEK, 4, 16)]
MOST_EXTRA = 4


def best(shares):
    """Return the highest of the shares for 0, 1, ... extra hosts, and their number. The curve has one peak."""
    found = 0.0, 0
    for extra in range(MOST_EXTRA + 1):
        if (share := shares(extra)) < found[0]:
            break
        found = share, extra
    return found


def measure(layout, speeds, draw, seeds):
    def mean(share, extra, repair=None):
        case = replace(layout, surplus=extra, extra_hosts=extra)
        months = [(seed, draw(case, seed)) for seed in seeds]
        if repair is not None:
            months = [(seed, [f._replace(end=min(f.end, f.start + repair)) for f in each]) for seed, each in months]
        return fmean(share(case, faults, seed) for seed, faults in months)

    def fixed(case, faults, seed):
        return Resized(case, faults, seed).paid_share

    def resized(case, faults, seed):
        return Resized(case, faults, seed, speeds).paid_share

    def restarting(rival):
        return best(lambda extra: mean(lambda case, faults, _: rival.paid_share(case, faults), extra))[0]

    without, with_option = (best(lambda extra, share=share: mean(share, extra)) for share in (fixed, resized))
    quick = [mean(share, 0, repair=2 * HOUR) for share in (fixed, resized)]
    return [
        *(f"{share:.1%} ({extra})" for share, extra in (without, with_option)),
        f"{(1 - with_option[0]) / (1 - without[0]):.2f}",
        *(f"{restarting(rival):.1%}" for rival in (fastest(layout), FAST, PLAIN)),
        f"{100 * (quick[1] - quick[0]):+.2f}",
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", nargs="?", type=Path, help="a CSV file: host,start_day,end_day,class")
    parser.add_argument("--first", type=int, default=1000, help="the first seed")
    parser.add_argument("--months", type=int, default=32)
    options = parser.parse_args()
    seeds = range(options.first, options.first + options.months)

    def draw(case, seed):
        return traced(options.faults, case, seed, len(seeds)) if options.faults else generated(case, seed)

    table = Tables(__spec__.name)
    rivals = (f"restart in {minutes} min" for minutes in (3, 5, 15))
    ours = "fixed size (extra hosts)", "with the option", "its lost hours / fixed"
    table.begin("replicas x hosts", *ours, *rivals, "its points if repairs take 2 h")
    for recipe, replicas, hosts in LAYOUTS:
        layout = Case(replicas=replicas, hosts=hosts, scheduler="pods").planned(recipe)
        config = load(recipe, f"monarch.num_replicas={replicas}", f"monarch.hosts_per_replica={hosts}")
        with resolving(config, bucket=False) as resolved:
            speeds = possible_sizes(resolved.config).speeds
        table.row(f"{replicas} x {hosts}", *measure(layout, speeds, draw, seeds))


if __name__ == "__main__":
    main()
