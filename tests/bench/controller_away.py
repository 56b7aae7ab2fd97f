"""Three hosts in network namespaces: the controller's network is cut, then the controller is killed. Needs root."""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
import time
from pathlib import Path

from monarch_titan.control.events import ControllerReconnected, OuterStep, ReplicaFailed, Step
from tests.bench.common import Tables
from tests.support.runs import warm
from tests.support.runs.away import CONTROLLER, HOSTS, endless_run, restarted, unplugged, wait_for_all
from tests.support.runs.harness import TrainingRun


def cut(run: TrainingRun, seconds: float, tables: Tables) -> None:
    with unplugged(CONTROLLER):
        began = time.time()
        time.sleep(seconds)
    ended = time.time()
    reconnected = run.wait_for(ControllerReconnected).time
    wait_for_all(run)
    steps = [step for step in run.events(OuterStep) if began < step.time < ended]
    gaps = [later.time - step.time for step, later in itertools.pairwise(each for each in steps if each.replica == 0)]
    missed = sum(not (step.committed and step.contributed and step.participants == HOSTS) for step in steps)
    tables.row("outer steps during the cut", len(gaps) + 1)
    tables.row("missed by a replica", missed)
    tables.row("longest window, s", round(max(gaps), 1))
    tables.row("hosts reconnected after, s", round(reconnected - ended, 1))
    tables.row("events caught up after, s", round(time.time() - ended, 1))


def restart(run: TrainingRun, tables: Tables) -> None:
    with restarted(run) as (killed, resumed):
        wait_for_all(run)
    before = [step for step in run.events(OuterStep) if step.time < resumed.time and step.committed]
    after = [step for step in run.events(Step) if step.time > resumed.time]
    training = max(min(step.time for step in after if step.replica == replica) for replica in range(HOSTS))
    tables.row("committed steps lost to the kill", max(step.step for step in before) - resumed.step)
    tables.row("all have trained a step again after, s", round(training - killed, 1))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=180.0, help="duration of the cut")
    seconds, tables = parser.parse_args().seconds, Tables(__spec__.name)
    tables.begin(f"cut of {seconds:g} s, then SIGKILL", "result")
    warm.start()
    try:
        with tempfile.TemporaryDirectory() as folder, endless_run(Path(folder), "dataloader.batch_seconds=1") as run:
            cut(run, seconds, tables)
            restart(run, tables)
            tables.row("failed replicas", failures := len(run.events(ReplicaFailed)))
            return 0 if run.verdict().healthy and not failures else 1
    finally:
        warm.stop()


if __name__ == "__main__":
    sys.exit(main())
