"""Whoever watches a run does not touch it."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from monarch_titan.control.events import ObserverFailed, ReplicaFailed
from tests.support.runs.harness import PEER_WAITS, SMALL, TrainingRun

pytestmark = pytest.mark.integration

PROGRAM = """
import sys, time, monarch_titan as mt

def broken(event):
    raise ValueError("no such page")

def slow(event):
    time.sleep(3600)  # a run that waited for it would not end in time

mt.train(mt.load(*sys.argv[1:]), observers=[broken, slow])
"""


def test_observers_that_raise_and_sleep_cost_a_run_with_a_fault_nothing(tmp_path: Path) -> None:
    (tmp_path / "watched.py").write_text(PROGRAM)
    fault = "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 12']"
    options = (f"dump_folder={tmp_path / 'run'}", "monarch.num_replicas=2", PEER_WAITS, fault)
    options += ("dataloader.batch_seconds=0.3",)  # so that the replica is back before the end
    with TrainingRun(tmp_path, command=[sys.executable, "-m", "watched", str(SMALL), *options]) as run:
        run.assert_ended_well(survivors=(0,))
        assert len(run.events(ReplicaFailed)) == 1
        told = {event.observer: event.error for event in run.events(ObserverFailed)}
        assert told.keys() == {"broken", "slow"} and told["broken"] == "ValueError: no such page"
