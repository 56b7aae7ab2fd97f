"""How much the processes of a run grow over a long time: ``make bench-growth``.

Each row is one local run with the real controller and actors, in a process of its own, because Monarch reads its
polling interval at import. Heartbeats and polls come at shortened intervals, to replicas that only vote. The steps are
those of real trainers with a tiny model. Growth is that of anonymous resident memory after a warm-up, and the largest
among the processes of a kind.

The second table scales the growth over those steps to a day of steps of 1.3 s, with TorchTitan's default intervals for
logs and a checkpoint every 100 steps.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

import monarch_titan as mt
from monarch_titan import upstream
from monarch_titan.control.events import Event, LighthouseStarted, Metrics, ReplicaStarted, Step
from monarch_titan.control.signals import Interrupted
from tests.bench import members
from tests.bench.common import DEBUG, Tables, run, short_run

KINDS = ("replica's actor", "trainer", "controller", "lighthouse")
METHODS = ("diloco", "none")
REPLICAS = {"heartbeats": 1, "polls": 8, **dict.fromkeys(METHODS, 2)}
WARM_UP = {"heartbeats": 5000, "polls": 20, **dict.fromkeys(METHODS, 1250)}
"""Retention keeps 10 checkpoints, and none is being written at that step."""
STEPS_PER_DAY = 86_400 / 1.3
HEARTBEAT_SECONDS, POLL_SECONDS = 0.001, 1
"""The shortened intervals. The next poll is timed from the end of the last, so this one must be far longer than it."""


@dataclass(kw_only=True, slots=True)
class Config(members.Config):
    """Builds a member that reports every thousandth heartbeat as a metric."""

    def build(self, **kwargs: Any) -> Any:
        member, counter = members.Member(self, **kwargs), itertools.count(1)
        heartbeat = member.context.progress.heartbeat

        def counted() -> Any:
            if (count := next(counter)) % 1000 == 0:
                member.context.report(Metrics(replica=member.context.replica, step=0, values={"heartbeats": count}))
            return heartbeat()

        member.context.progress.heartbeat = counted
        return member


class Growth:
    """An observer that measures the processes after the warm-up and ``count`` units later, and then ends the run."""

    def __init__(self, unit: str, count: int, folder: Path) -> None:
        self._unit, self._count, self._folder = unit, count, folder
        self._pids = {os.getpid(): "controller"}
        self._before: tuple[float, dict[str, float]] | None = None
        self._began = 0.0
        self.grown: dict[str, float] = {}

    def __call__(self, event: Event) -> None:
        match event:
            case LighthouseStarted():
                self._pids[event.pid] = "lighthouse"
            case ReplicaStarted():
                self._pids |= {event.actor_pid: "replica's actor", **dict.fromkeys(event.pids.values(), "trainer")}
                self._began = time.monotonic()
            case Metrics() if self._unit == "heartbeats":
                self._reached(event.values["heartbeats"])
            case Step() if self._unit == "polls":
                self._reached((time.monotonic() - self._began) / POLL_SECONDS)
            case Step() if self._unit in METHODS:
                self._reached(event.step)

    def _reached(self, units: float) -> None:
        if self._before is None and units >= WARM_UP[self._unit]:
            self._before = units, self._figures()
        if self._before is not None and not self.grown and units >= self._before[0] + self._count:
            now, before = self._figures(), self._before[1]
            for key, value in now.items():
                name = key.partition("#")[0]
                self.grown[name] = max(value - before.get(key, 0), self.grown.get(name, -math.inf))
            os.kill(os.getpid(), signal.SIGTERM)

    def _figures(self) -> dict[str, float]:
        """Return name#pid -> a figure of a process, and name -> one of the run's folder."""
        figures = Counter({"controller's CPU seconds": sum(psutil.Process().cpu_times()[:2])})
        for pid, kind in self._pids.items():
            figures[f"{kind}#{pid}"] = _anonymous_bytes(pid) / 1e6
            figures[f"threads#{pid}"] = psutil.Process(pid).num_threads()
            figures[f"descriptors#{pid}"] = psutil.Process(pid).num_fds()
        for path in self._folder.rglob("*"):
            with contextlib.suppress(FileNotFoundError):  # retention may delete it meanwhile
                size = path.lstat().st_size / 1e6
                figures["files"] += 1
                figures["events" if path.name == "events.jsonl" else "logs" if ".log" in path.name else "other"] += size
        return figures


def _anonymous_bytes(pid: int) -> int:
    memory = psutil.Process(pid).memory_info()
    return memory.rss - memory.shared


def _shorten_heartbeats() -> None:
    upstream.set_monarch_environment(forks=True)
    from monarch_titan.replica import replica_processes

    class Hasty(replica_processes.ReplicaActor):
        def __init__(self, *arguments: Any) -> None:
            from monarch_titan.replica import hangs

            hangs.HEARTBEAT_SECONDS = HEARTBEAT_SECONDS
            super().__init__(*arguments)

    replica_processes.ReplicaActor = Hasty


def measure(unit: str, count: int, folder: Path) -> dict[str, float]:
    """Train in this process, and return the growth of each figure. Sizes are in MB."""
    options = [f"dump_folder={folder}", f"monarch.num_replicas={REPLICAS[unit]}", "monarch.procs_per_host=1"]
    if unit in METHODS:
        options += [f"fault_tolerance.semi_sync_method={unit}", "metrics.log_freq=10", "checkpoint.interval=100"]
        (file := folder / "tiny.toml").write_text(short_run("tests.integration.tiny", 10**9))
        config = mt.load(file, *options, "torchtitan.config=llama3", "training.seq_len=32", "checkpoint.enable=true")
    else:
        config = Config.based_on(mt.load(DEBUG, *options, "checkpoint.enable=false"))
    if unit == "polls":
        os.environ[upstream.MONARCH_POLL] = f"{POLL_SECONDS}s"
    if unit == "heartbeats":
        _shorten_heartbeats()
    growth = Growth(unit, count, folder)
    with contextlib.suppress(Interrupted):
        mt.train(config, observers=[growth])
    return growth.grown


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--heartbeats", type=int, default=100_000, help="of one rank; 0 leaves the row out")
    parser.add_argument("--polls", type=int, default=7 * 86_400 // upstream.RUN_POLL_SECONDS, help="default: a week's")
    parser.add_argument("--steps", type=int, default=2000, help="in each method; a multiple of 100")
    parser.add_argument("--here", choices=REPLICAS, help=argparse.SUPPRESS)
    given = vars(parser.parse_args())
    given |= dict.fromkeys(METHODS, given["steps"])
    if unit := given["here"]:
        with tempfile.TemporaryDirectory() as folder:
            print("growth", json.dumps(measure(unit, given[unit], Path(folder))))
        return
    tables = Tables(__spec__.name)
    tables.begin("over", "replicas", *KINDS, title="Growth in MB:")
    grown = {}
    for unit in filter(given.get, REPLICAS):
        count = f"--{'steps' if unit in METHODS else unit}={given[unit]}"
        printed = run([sys.executable, "-m", __spec__.name, f"--here={unit}", count], 3600)
        grown[unit] = json.loads(printed.partition("growth ")[2].splitlines()[0])
        over = f"steps, {unit}" if unit in METHODS else unit
        tables.row(f"{given[unit]:,} {over}", REPLICAS[unit], *(round(grown[unit][kind], 1) for kind in KINDS))
    of_folder = {"files": "files", "events": "events, MB", "logs": "logs, MB", "other": "other files, MB"}
    more = "threads", "descriptors", "controller's ms per replica and step"
    tables.begin("method", *of_folder.values(), *more, title="Per day and rank; threads and descriptors in all:")
    for unit in filter(grown.get, METHODS):
        rank_steps = given[unit] * REPLICAS[unit]
        daily = (round(grown[unit][name] * STEPS_PER_DAY / rank_steps, 1) for name in of_folder)
        cpu = round(1000 * grown[unit]["controller's CPU seconds"] / rank_steps, 2)
        tables.row(unit, *daily, grown[unit]["threads"], grown[unit]["descriptors"], cpu)


if __name__ == "__main__":
    main()
