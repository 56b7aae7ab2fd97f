"""The useful share of paid GPU hours under months of failures, simulated, beside jobs that restart as a whole."""

import argparse
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from monarch_titan.control.events import ReplicaLost
from monarch_titan.estimate.repairs import staffed_share
from tests.bench.common import Tables
from tests.simulators.month.allocations import Allocations
from tests.simulators.month.case import DAY, HOUR, Case
from tests.simulators.month.faults import generated, traced
from tests.simulators.month.replay import AVOIDABLE, Replay
from tests.simulators.month.rivals import FAST, PLAIN, fastest

SSH = Case(scheduler="ssh")
SMALL = Case(replicas=2, surplus=2)
LLAMA = Case(replicas=4, hosts=1, surplus=0, days=90)
QUEUE = Case(surplus=272, limit=DAY)

CASES = {
    "1,024 GPUs": Case(surplus=0),
    "1,024 GPUs + 4 hosts": Case(),
    "1,024 GPUs + 4 hosts, 90 days": Case(days=90),
    "1,024 GPUs + 4 hosts, no draining": Case(drains=False),
    "1,024 GPUs + 4 hosts as extra_hosts": Case(extra_hosts=4),
    "1,024 GPUs + 4 hosts, pods, no draining": Case(scheduler="pods", drains=False),
    "1,024 GPUs + 4 hosts, ssh": SSH,
    "1,024 GPUs + 4 hosts, ssh, 90 days": replace(SSH, days=90),
    "1,024 GPUs + 4 hosts, jobs of 24 h": Case(limit=DAY),
    "1,024 GPUs + 4 hosts, one allocation of 24 h": Case(scheduler="allocation", limit=DAY),
    "1,024 GPUs + 4 hosts, one allocation of 7 days": Case(scheduler="allocation", limit=7 * DAY),
    "1,024 GPUs + a hot spare": Case(surplus=16, spares=1),
    "256 GPUs + 2 hosts": SMALL,
    "256 GPUs + 2 hosts, 90 days": replace(SMALL, days=90),
    "256 GPUs + 2 hosts, ssh, 90 days": replace(SMALL, days=90, scheduler="ssh"),
    "32 GPUs, 90 days": LLAMA,
    "16,384 GPUs + 16 hosts, 128 replicas": Case(replicas=128, surplus=16),
    "16,384 GPUs + 48 hosts, 8 replicas": Case(hosts=256, surplus=48),
    "queue of 8 min": replace(QUEUE, wait=HOUR / 8),
    "queue of 1 h": replace(QUEUE, wait=HOUR),
    "queue of 4 h": replace(QUEUE, wait=4 * HOUR),
}

CAUSES = ("too few hosts", "overheads", *AVOIDABLE)


def periods_of(case):
    if case.replicas > 16:
        return 1
    if case.wait or case.machines > 400:
        return 2
    return 8 if case.machines > 100 else 32  # few machines have few faults


def measure(case, periods):
    """Return the cells of a case's row, given the faults of each period."""
    play = Allocations if case.scheduler == "allocation" else Replay
    runs = [play(case, faults, seed) for seed, faults in enumerate(periods)]
    rivals = fastest(case), FAST, PLAIN
    others = [fmean(rival.paid_share(case, faults) for faults in periods) for rival in rivals]
    staffed = staffed_share(case.replicas, case.hosts, case.surplus, case.days)
    others.append(staffed * case.efficiency * case.needed / case.machines)
    return [
        f"{fmean(run.paid_share for run in runs):.2%}",
        *("" if case.wait else f"{share:.2%}" for share in others),
        f"{fmean(run.speed for run in runs):.2%}",
        *(f"{fmean(run.shares[cause] for run in runs):.2%}" for cause in CAUSES),
        sum(len(run.events(ReplicaLost)) for run in runs),
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", nargs="?", type=Path, help="a CSV file: host,start_day,end_day,class")
    parser.add_argument("--rows", default="", help="only the rows with this text")
    options = parser.parse_args()
    table = Tables(__spec__.name)
    title = "Shares of the paid hours and, from speed on, of the replicas' hours"
    rivals = (f"restart in {minutes} min" for minutes in (3, 5, 15))
    table.begin("", "ours", *rivals, "plan", "speed", *CAUSES, "replicas given up", title=title)
    for name, layout in CASES.items():
        if options.rows in name:
            case = layout.planned("llama3_8b_diloco" if layout is LLAMA else "deepseek_v3_671b_float8_1024")
            count = periods_of(case)
            trace = options.faults
            periods = [traced(trace, case, seed, count) if trace else generated(case, seed) for seed in range(count)]
            table.row(name, *measure(case, periods))


if __name__ == "__main__":
    main()
