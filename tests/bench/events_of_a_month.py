"""The event file of a synchronous month, and the time to read it: ``make bench-events-of-a-month``.

The events are those of 8 healthy replicas with steps of 1.3 s. The run's own log writes one checkpoint's interval of
them, whose lines are then repeated with later steps and times. ``report`` runs in a process of its own.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from monarch_titan.control.folder.event_log import EVENTS, EventLog
from tests.bench.common import Tables
from tests.support.synchronous_events import CHECKPOINT_INTERVAL, LOG_FREQ, STEP_SECONDS, start, training

REPLICAS = 8
MONTH = 2_000_000

MEASURE = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(round(used.ru_utime + used.ru_stime), used.ru_maxrss * 1024 // 10**6)
"""
"""A small parent for ``report``. A child's peak memory begins at that of its parent, and this one has loaded torch."""


def write(path: Path, steps: int) -> None:
    period = CHECKPOINT_INTERVAL
    with contextlib.closing(EventLog(path, LOG_FREQ)) as log:
        for event in itertools.chain(start(REPLICAS, steps), training(REPLICAS, range(1, 2 * period + 1))):
            log(event)
    lines = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    repeated = [line for line in lines if line.get("step", 0) > period]
    with path.open("a", encoding="utf-8") as file:
        for _ in range(steps // period - 2):
            for line in repeated:
                line["time"] = round(line["time"] + period * STEP_SECONDS, 3)
                line |= {name: line[name] + period for name in ("step", "outer_step", "first_batch") if name in line}
                if "seen_batches" in line:
                    line["seen_batches"] = REPLICAS * [line["step"]]
                file.write(json.dumps(line) + "\n")


def main() -> None:
    tables = Tables(__spec__.name)
    tables.begin("steps", "days", "file, MB", "bytes per replica and step", "report, CPU s", "report, peak MB")
    for steps in (MONTH // 10, MONTH):
        with tempfile.TemporaryDirectory() as folder:
            write(path := Path(folder, EVENTS), steps)
            report = [sys.executable, "-m", "monarch_titan", "report", folder]
            output = subprocess.check_output([sys.executable, "-c", MEASURE, *report], text=True, timeout=3600)
            assert str(steps) in output.replace(",", ""), output
            seconds, megabytes = map(int, output.split()[-2:])
            size = path.stat().st_size
            days = f"{steps * STEP_SECONDS / 86400:.0f}"
            tables.row(steps, days, size // 10**6, size // (steps * REPLICAS), seconds, megabytes)


if __name__ == "__main__":
    main()
