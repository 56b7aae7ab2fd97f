"""Plays the histories of a range of seeds, and prints a short form of each that breaks a guarantee.

python -m tests.simulators.histories --minutes 10          from a random seed on
python -m tests.simulators.histories --planted --count 500 with a cause that the run has to find
python -m tests.simulators.histories 17 --trace            all that happens in one history
python -m tests.simulators.histories --history "FaultHistory(faults=[Fault('kill', 22)])" --trace
"""

import argparse
import itertools
import math
import os
import random
import sys
import time
from collections import Counter

import monarch_titan.host.preload  # noqa: F401 (it installs the CPU as TorchTitan's device)
from tests.simulators.histories import generate, planted
from tests.simulators.histories import history as histories
from tests.simulators.histories.search import search


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=int, nargs="*", metavar="SEED", help="play these seeds")
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="or else those from this one on")
    parser.add_argument("--count", type=int, help="end after this many seeds")
    parser.add_argument("--minutes", type=float, default=math.inf, help="end after this time")
    parser.add_argument("--faults", type=float, default=math.inf, help="end after this many faults")
    parser.add_argument("--planted", action="store_true", help="draw histories with a planted cause")
    parser.add_argument("--history", help="play this expression instead")
    parser.add_argument("--trace", action="store_true", help="print all that happens, and do not shrink")
    parser.add_argument("--no-shrink", action="store_true", help="print only the seeds and their violations")
    given = parser.parse_args()
    if not (given.seeds or given.history or given.count or min(given.minutes, given.faults) < math.inf):
        parser.error("give seeds, --history, --count, --minutes or --faults")
    return given


def main():
    given = arguments()
    seeds = given.seeds or itertools.islice(itertools.count(given.first), given.count)
    draw = planted.draw if given.planted else generate.draw
    chosen = [eval(given.history, vars(histories))] if given.history else map(draw, seeds)
    cores = sorted(os.sched_getaffinity(0))
    deadline = time.monotonic() + 60 * given.minutes
    played = faults = broken = 0
    seconds = 0.0
    outcomes = Counter()
    lateness = []
    for history, result, cpu_seconds, short in search(chosen, cores, shrinks=not (given.trace or given.no_shrink)):
        seconds += cpu_seconds
        played += 1
        faults += len(result.struck)
        broken += bool(result.broken)
        if history.plant is not None:
            kind = ("passing " if history.plant.seconds else "lasting ") + history.plant.kind
            outcomes[kind, "broken" if result.broken else result.outcome] += 1
        if result.lateness is not None:
            lateness.append(result.lateness)
        if given.trace:
            print(history, *result.trace, sep="\n")
        print(f"seed {history.seed}: {len(result.struck)} faults, trace {result.digest}", flush=True)
        for kind, description in result.broken.items():
            print(f"  BROKEN {kind}: {description}", flush=True)
        if result.broken:
            print(f"  {short or history}", flush=True)
        if faults >= given.faults or time.monotonic() > deadline:
            break
    for (kind, outcome), count in sorted(outcomes.items()):
        print(f"planted {kind}: {count} x {outcome}")
    if lateness:
        late = sum(replays > 1 for replays in lateness)
        print(f"{late} of {len(lateness)} verdicts came over a replay after their time, at most {max(lateness):.1f}")
    print(f"{broken} of {played} histories break a guarantee; {faults} faults, {faults / seconds:.1f} per CPU second")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
