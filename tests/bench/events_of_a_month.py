"""The event file of a synchronous month, and the time to read it: ``make bench-events-of-a-month``.

The events are those of 8 healthy replicas with steps of 1.3 s. The run's own log writes one checkpoint's interval of
them, whose lines are then repeated with later steps and times. ``report`` runs in a process of its own.

The second table has 128 replicas with DiLoCo and steps of 5 s, one of which fails every 50 minutes. It gives the time
until ``dashboard`` has read their events, and until Chromium has drawn the page.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from playwright.sync_api import sync_playwright

from monarch_titan.control.folder.event_log import EVENTS, EventLog
from tests.bench.common import Tables
from tests.support import diloco_events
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


def open_page(folder: Path) -> tuple[float, float, float, float]:
    """Return the seconds until the first state and the whole one, the seconds to draw that, and the page's MB."""
    command = [sys.executable, "-m", "monarch_titan", "dashboard", str(folder), "--port", "0"]
    began = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server, sync_playwright() as playwright:
        try:
            url = server.stdout.readline().split()[-1]
            times = []
            while True:
                state = json.load(urllib.request.urlopen(f"{url}state", timeout=60))
                times += [time.monotonic() - began] if state["step"] else []
                if state["step"] and state["read"] == 1:
                    break
                assert time.monotonic() < began + 3600
                time.sleep(0.2)
            page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
            began = time.monotonic()
            size = len(page.goto(url).body())
            page.locator("#loss svg").wait_for()
            return round(times[0], 1), round(times[-1], 1), round(time.monotonic() - began, 1), round(size / 10**6, 2)
        finally:
            server.kill()


def measure_page(tables: Tables) -> None:
    tables.begin("days", "file, MB", "first state, s", "all events, s", "drawing, s", "page, MB")
    for days in (1, 30):
        with tempfile.TemporaryDirectory() as folder:
            diloco_events.write(path := Path(folder, EVENTS), 128, round(days * 86400 / diloco_events.STEP_SECONDS))
            tables.row(days, path.stat().st_size // 10**6, *open_page(Path(folder)))


def measure_report(tables: Tables) -> None:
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
    tables = Tables(__spec__.name)
    measure_report(tables)
    measure_page(tables)
