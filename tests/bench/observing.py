"""What it costs a step that a run is watched in every way at once, against nobody watching it, in turns.

One rank trains on one core, and the other core is for the controller and those who watch, as on a machine with
accelerators. They are the page with a reader, ``logs --follow``, Prometheus, which asks every second, spans,
TensorBoard, and a callback that adds a number at each step.
"""

from __future__ import annotations

import contextlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Generator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import monarch_titan as mt
from monarch_titan.control.events import Step
from tests.bench.common import ENVIRONMENT, Tables, events, spread
from tests.support import ROOT

CONFIG = ROOT / "configs" / "local.toml"
ROUNDS, STEPS, SKIPPED = 3, 200, 40
SHORT = ("training.seq_len=64", "training.local_batch_size=1")
"""Short steps, which are told of more often than those of a real model."""
ONE = ("monarch.num_replicas=1", "monarch.procs_per_host=1", f"training.steps={STEPS}", *SHORT)
METRICS = "127.0.0.1:9400"
WATCHED = (
    f"monarch.telemetry.prometheus={METRICS}",
    "monarch.telemetry.opentelemetry=true",
    "metrics.enable_tensorboard=true",
    "monarch.callbacks=[tests.bench.observing.Number]",
)


class Number(mt.Callback):
    """Adds a number to each step."""

    def on_step(self) -> None:
        self.log(number=self.trainer.step)


class Collector(BaseHTTPRequestHandler):
    """Takes spans."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def read(address: str, every: float, over: threading.Event) -> None:
    """Read an address again and again, to its end each time, until it is over."""
    while not over.wait(every):
        with contextlib.suppress(OSError), urllib.request.urlopen(address, timeout=600) as answer:
            while answer.read1():
                pass


@contextlib.contextmanager
def watched(folder: Path) -> Generator[None]:
    """Somebody watches the run in this folder."""
    ours = [sys.executable, "-m", "monarch_titan"]
    over = threading.Event()
    page = subprocess.Popen([*ours, "dashboard", str(folder), "--port", "0"], stdout=subprocess.PIPE, text=True)
    logs = subprocess.Popen([*ours, "logs", str(folder), "--follow"], stdout=subprocess.DEVNULL)
    try:
        assert page.stdout is not None
        found = re.search(r"http://\S+", page.stdout.readline())
        assert found is not None
        for address, every in ((f"{found[0]}events", 0.1), (f"http://{METRICS}/metrics", 1.0)):
            threading.Thread(target=read, args=(address, every, over), daemon=True).start()
        yield
    finally:
        over.set()
        for process in (page, logs):
            process.terminate()
            process.wait(30)


def step_seconds(folder: Path, collector: str) -> float:
    """Median seconds of a step; with somebody watching where there is a collector of spans."""
    command = [sys.executable, "-m", "monarch_titan", "train", str(CONFIG), f"dump_folder={folder}", *ONE]
    environment = ENVIRONMENT | ({"OTEL_EXPORTER_OTLP_ENDPOINT": collector} if collector else {})
    with subprocess.Popen(
        [*command, *(WATCHED if collector else ())], env=environment, stdout=subprocess.DEVNULL
    ) as training:
        while training.poll() is None and not (folder / "events.jsonl").exists():
            time.sleep(0.1)
        with watched(folder) if collector else contextlib.nullcontext():
            assert training.wait(600) == 0
    return statistics.median(step.seconds for step in events(folder, Step)[SKIPPED:])


def main() -> int:
    tables = Tables(__spec__.name)
    tables.begin("ms of a step", "watched", "more")
    server = ThreadingHTTPServer(("127.0.0.1", 0), Collector)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    collector = f"http://127.0.0.1:{server.server_port}"
    more = []
    with tempfile.TemporaryDirectory() as name:
        for number in range(ROUNDS):
            # Whoever comes first does so every other time: the machine's speed changes in a while.
            order = ["", collector] if number % 2 else [collector, ""]
            seconds = {each: step_seconds(Path(name, f"{number}_{bool(each)}"), each) for each in order}
            more.append(1000 * (seconds[collector] - seconds[""]))
            tables.row(*(round(each, 1) for each in (1000 * seconds[""], 1000 * seconds[collector], more[-1])))
    tables.row("", "", spread(more))
    return 0


if __name__ == "__main__":
    sys.exit(main())
