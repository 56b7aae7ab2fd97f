"""Play random schedules against the real code: ``python -m tests.simulators.soak --minutes 30``.

Ends with exit code 1 if a schedule breaks a promise, and keeps its folder. A replay has the same options and the same
faults at the same moments. The processes may be at these moments in another order, so it can take a few tries.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import os
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import monarch_titan.host.preload  # noqa: F401 (the CPU device, before anything of TorchTitan)

# isort: split
from monarch_titan import upstream
from monarch_titan.control.events import (
    WRONG_SUM,
    BatchesSkipped,
    OuterStep,
    OutlierFound,
    ReplicaReplaced,
    Restarted,
    SourceUsed,
)
from monarch_titan.controller import straggler_replacement, stragglers
from monarch_titan.host.forkserver import ForkServer
from tests.simulators.soak import mutations, process
from tests.simulators.soak.play import Player
from tests.simulators.soak.promises import broken
from tests.simulators.soak.schedule import Schedule
from tests.support import ROOT


class Soak:
    """Plays seeds until they or the time run out, and counts what happens."""

    def __init__(self, options):
        first = random.randrange(10**9) if options.first is None else options.first
        self._seeds = iter(range(first, first + options.count) if options.count else itertools.count(first))
        self._until, self._options = time.monotonic() + 60 * options.minutes, options
        self.counts, self.faults, self.first = Counter(), Counter(), first

    async def run(self):
        server = ForkServer([process.__name__], Path(os.devnull))
        server.start()
        try:
            await server.ready()
            await asyncio.gather(*(self._play_seeds(server) for _ in range(self._options.parallel)))
        finally:
            server.stop()

    def _has_enough(self):
        has_found = self._options.without and self.counts["broken schedules"]
        return has_found or time.monotonic() >= self._until or self.counts["failures"] >= self._options.failures

    async def _play_seeds(self, server):
        while not self._has_enough():
            if (seed := next(self._seeds, None)) is None:
                return
            await server.ready()  # reads the exit codes
            folder, schedule = Path(tempfile.mkdtemp(prefix=f"soak-{seed}-")), Schedule.draw(seed)
            if self._options.overlapped:
                schedule = schedule.in_overlapped_sums()
            story = await Player(schedule, folder, server.client_command).play()
            self._count(story)
            if sentences := broken(story):
                self.counts["broken schedules"] += 1
                flags = " --overlapped" if self._options.overlapped else ""
                replay = f'replay: make soak ARGUMENTS="--first {seed} --count 1{flags}"; logs: {folder}'
                print(f"\nseed {seed}", schedule, *sentences[:8], replay, sep="\n", flush=True)
            else:
                shutil.rmtree(folder)
                print(f"seed {seed}: {story.failures} failures, all promises kept", flush=True)

    def _count(self, story):
        self.counts.update({"schedules": 1, "failures": story.failures, "continued runs": len(story.ends) - 1})
        self.faults += story.struck
        for event in story.events:
            match event:
                case SourceUsed():
                    self.counts[f"returns from {event.source!r}"] += 1
                case OuterStep(committed=True) if event.steps_cut:
                    self.counts["windows of slow replicas"] += 1
                case OuterStep(error=str()) if event.error.startswith(WRONG_SUM):
                    self.counts["wrong sums"] += 1
                case OutlierFound():
                    self.counts[f"outliers ({event.action})"] += 1
                case BatchesSkipped():
                    self.counts[f"skips ({event.reason})"] += 1
                case ReplicaReplaced():
                    self.counts["slow replicas replaced"] += 1
                case Restarted():
                    self.counts[f"restarts of all from {event.source}"] += 1


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulators.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0, help="after which no further schedule starts")
    parser.add_argument("--first", type=int, help="the first seed; default: a random one")
    parser.add_argument("--count", type=int, help="the number of seeds, if time allows")
    parser.add_argument("--failures", type=float, default=math.inf, help="after which no further schedule starts")
    parser.add_argument("--parallel", type=int, default=len(os.sched_getaffinity(0)), help="schedules at once")
    parser.add_argument("--without", choices=mutations.FIXES, help="take out a fix, and stop when that is found")
    parser.add_argument("--overlapped", action="store_true", help="only kills within sums in a backward pass")
    options = parser.parse_args()
    os.environ[mutations.VARIABLE] = options.without or ""
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), *sys.path])
    mutations.apply()
    stragglers.MIN_GRACE_SECONDS, straggler_replacement.SLOW_WINDOWS = (
        0.2,
        1,
    )  # windows are short here, and runs have few
    straggler_replacement.PROBATION_WINDOWS = 0
    upstream.set_monarch_environment()
    soak = Soak(options)
    with upstream.quiet_libraries():
        asyncio.run(soak.run())
    for index, title in enumerate(("faults", "moments")):
        counts = Counter(key[index] for key in soak.faults.elements())
        print(f"{title}: " + ", ".join(f"{count} {name}" for name, count in counts.most_common()))
    counts = {**soak.counts, "broken schedules": soak.counts["broken schedules"]}
    print(f"from seed {soak.first}: " + ", ".join(f"{count} {name}" for name, count in counts.items()))
    return bool(soak.counts["broken schedules"])


if __name__ == "__main__":
    sys.exit(main())
