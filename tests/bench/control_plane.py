"""What the controller and the lighthouse do for many replicas that fail often: ``make bench-control-plane``.

The controller, Monarch, TorchFT's managers and lighthouse are the real ones, each replica has the processes that it
always has, and they die by SIGKILL. Only training is left out: an outer step is a vote, and a state is a number.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

import psutil

import monarch_titan as mt
from monarch_titan.control.events import Event, FaultInjected, LighthouseStarted, ReplicaFailed, ReplicaStarted
from monarch_titan.control.signals import Interrupted
from tests.bench.common import DEBUG, Tables, spread
from tests.bench.members import Config

LATEST = 20.0
"""Seconds after which a failure counts as missed."""


@dataclass(slots=True)
class Watch:
    """What it costs to look after the replicas, from when all of them are up."""

    replicas: int
    seconds: float
    began: float = field(default_factory=time.time)
    launched: float = 0.0
    """Seconds until all replicas were up."""
    events: list[Event] = field(default_factory=list)
    samples: list[tuple[float, float, float]] = field(default_factory=list)
    """CPU seconds of the controller and of the lighthouse, and the controller's memory in MB, once a second."""
    over: threading.Event = field(default_factory=threading.Event)
    """Set when the run has ended."""
    _lighthouse: psutil.Process | None = None
    _up: set[int] = field(default_factory=set)

    def __call__(self, event: Event) -> None:
        self.events.append(event)
        match event:
            case LighthouseStarted():
                self._lighthouse = psutil.Process(event.pid)
            case ReplicaStarted():
                self._up.add(event.replica)
        if not self.launched and len(self._up) == self.replicas:
            self.launched = time.time() - self.began
            threading.Thread(target=self._sample, daemon=True).start()

    def _sample(self) -> None:
        """Look once a second, then end the run."""
        controller, deadline = psutil.Process(), time.monotonic() + self.seconds
        while time.monotonic() < deadline:
            lighthouse = 0.0 if self._lighthouse is None else _cpu_seconds(self._lighthouse)
            self.samples.append((_cpu_seconds(controller), lighthouse, controller.memory_info().rss / 1e6))
            time.sleep(1)
        time.sleep(LATEST)
        while not self.over.wait(2):
            os.kill(os.getpid(), signal.SIGTERM)

    def _found(self, fault: FaultInjected, kind: type[Event]) -> float | None:
        later = (
            event.time - fault.time
            for event in self.events
            if isinstance(event, kind) and getattr(event, "replica", None) == fault.replica and event.time >= fault.time
        )
        return next(later, None)

    def row(self) -> Iterator[object]:
        """The cells of its line in the table."""
        since = self.began + self.launched
        span = [event for event in self.events if since < event.time < since + self.seconds]
        faults = [event for event in span if isinstance(event, FaultInjected)]
        detected = [self._found(fault, ReplicaFailed) for fault in faults]
        back = [self._found(fault, ReplicaStarted) for fault in faults]
        before, now = self.samples[0], self.samples[-1]
        seconds = len(self.samples) - 1
        yield self.replicas
        yield round(self.launched)
        yield f"{len(faults)} in {self.seconds:.0f} s"
        yield detected.count(None)
        yield spread([found for found in detected if found is not None], 2)
        yield spread([found for found in back if found is not None], 2)
        yield round((now[0] - before[0]) / seconds, 2)
        yield round((now[1] - before[1]) / seconds, 2)
        yield round((now[2] - before[2]) / max(len(faults), 1), 2)


def _cpu_seconds(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system


def measure(replicas: int, life: float, seconds: float) -> Watch:
    """Have so many replicas for so long. Each lives for ``life`` seconds on average."""
    with tempfile.TemporaryDirectory() as folder:
        config = Config.based_on(mt.load(DEBUG, f"dump_folder={folder}"))
        config.monarch.num_replicas, config.monarch.procs_per_host = replicas, 1
        config.monarch.min_replicas = 1
        config.monarch.faults = dataclasses.replace(config.monarch.faults, mtbf_seconds=life / replicas)
        watch = Watch(replicas, seconds)
        signal.signal(signal.SIGTERM, lambda *_: None)  # one more may come when the run has ended
        with contextlib.suppress(Interrupted):
            mt.train(config, observers=[watch])
        watch.over.set()
        return watch


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, nargs="+", default=[8, 32, 128])
    parser.add_argument("--life", type=float, default=128.0, help="seconds that a replica lives, on average")
    parser.add_argument("--seconds", type=float, default=120.0, help="how long to watch each number of replicas")
    given = parser.parse_args()
    tables = Tables(__spec__.name)
    columns = ["replicas", "all up after, s", "failures", "missed", "noticed after, s", "started again after, s"]
    tables.begin(*columns, "cores of the controller", "of the lighthouse", "MB of the controller a failure")
    for replicas in given.replicas:
        tables.row(*measure(replicas, given.life, given.seconds).row())
    return 0


if __name__ == "__main__":
    sys.exit(main())
