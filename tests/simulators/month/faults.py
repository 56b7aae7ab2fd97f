"""Faults of machines, drawn at published rates or read from a trace.

The rates of hardware are those of the InfiniteHBD trace (arXiv 2502.03885; 400 servers, its first 259 days). Those of
crashes and hangs are Llama 3's (arXiv 2407.21783; 2,048 servers, 54 days).
"""

import csv
import itertools
import math
import random
from collections import defaultdict
from typing import NamedTuple

from tests.simulators.month.case import DAY, HOUR

TRACE_HOSTS = 400
HARDWARE_RATE = 430 / TRACE_HOSTS / 259
GPU_SHARE = 89 / 430
MEDIAN_REPAIR_DAYS = 1.12
MEAN_REPAIR_DAYS = 6.9
SOFTWARE_RATES = {"crash": 56 / 2048 / 54, "hang": 7 / 2048 / 54}

FIRST = HOUR / 2
"""Nothing fails before this time."""


class Fault(NamedTuple):
    start: float
    end: float
    machine: int
    kind: str
    """``dead``; ``gpu``, which fails each start and the check; ``hidden``, which passes the check; ``crash``;
    ``hang``; or ``storage``, which hits all machines."""


def generated(case, seed):
    """Return independent faults with log-normal repair times."""
    spread = math.sqrt(2 * math.log(MEAN_REPAIR_DAYS / MEDIAN_REPAIR_DAYS))
    faults = []
    for machine in range(case.machines):
        draw = random.Random(f"hardware {seed} {machine}")
        for start in _arrivals(draw, HARDWARE_RATE, case):
            repair = DAY * MEDIAN_REPAIR_DAYS * draw.lognormvariate(0, spread)
            faults.append(Fault(start, start + repair, machine, "gpu" if draw.random() < GPU_SHARE else "dead"))
    return sorted(_merged(faults) + _software(case, seed))


def frequent(case, seed, seconds, worse=None):
    """Return crashes at random times, one every ``seconds`` on average among equal machines.

    Args:
        worse: machine -> the factor by which it crashes more often.
    """
    rate = DAY / seconds / case.needed
    return sorted(
        Fault(start, start, machine, "crash")
        for machine in range(case.machines)
        for start in _arrivals(random.Random(f"frequent {seed} {machine}"), rate * (worse or {}).get(machine, 1), case)
    )


def traced(path, case, seed, periods):
    """Return one of several evenly spaced periods of a CSV file with the columns host, start_day, end_day and class."""
    with open(path, newline="", encoding="utf-8-sig") as file:
        rows = _merged(map(_fault_of, csv.DictReader(file)))
    first_day = math.floor(rows[0].start / DAY)
    slack = max(0, math.ceil(rows[-1].start / DAY) - first_day - case.days)
    hosts = max(TRACE_HOSTS, 1 + max(row.machine for row in rows))
    groups = math.ceil(case.machines / hosts)  # a larger cluster takes several periods at once
    draw = random.Random(seed)
    faults = []
    for group in range(groups):
        shift = DAY * (first_day + slack * (((seed + 0.5) / periods + group / groups) % 1))
        machines = dict(zip(draw.sample(range(hosts), hosts), range(group * hosts, case.machines), strict=False))
        chosen = (row for row in rows if row.machine in machines and FIRST < row.start - shift < case.days * DAY)
        faults += [Fault(row.start - shift, row.end - shift, machines[row.machine], row.kind) for row in chosen]
    return sorted(faults + _software(case, seed))


def _fault_of(row):
    kind = "gpu" if row["class"].strip() == "GPU" else "dead"
    return Fault(DAY * float(row["start_day"]), DAY * float(row["end_day"]), int(row["host"]), kind)


def _merged(faults):
    """Join a machine's fault to its last one if that has ended less than an hour ago."""
    by_machine = defaultdict(list)
    for fault in sorted(faults):
        earlier = by_machine[fault.machine]
        if earlier and fault.start < earlier[-1].end + HOUR:
            earlier[-1] = earlier[-1]._replace(end=max(earlier[-1].end, fault.end))
        else:
            earlier.append(fault)
    return sorted(itertools.chain.from_iterable(by_machine.values()))


def _software(case, seed):
    return [
        Fault(start, start, machine, kind)
        for kind, rate in SOFTWARE_RATES.items()
        for machine in range(case.machines)
        for start in _arrivals(random.Random(f"{kind} {seed} {machine}"), rate, case)
    ]


def _arrivals(draw, per_day, case):
    time = FIRST + DAY * draw.expovariate(per_day)
    while time < case.days * DAY:
        yield time
        time += DAY * draw.expovariate(per_day)
