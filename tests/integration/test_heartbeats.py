"""Heartbeats between real Monarch processes."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from monarch_titan.control.events import Step
from tests.support import ROOT
from tests.support.in_trainers import late_compilation
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration


def test_heartbeats_leak_nothing_rotate_the_log_and_survive_their_watcher() -> None:
    command = [sys.executable, "-m", "tests.support.programs.heartbeats", "3000"]
    found = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=300).splitlines()[-1])
    assert found["watcher"] < 200 and found["trainer"] < 200, "bytes per heartbeat"
    assert found["rotated"] and not found["silent"]


@pytest.mark.ci
def test_threads_of_a_rank_may_report_at_once() -> None:
    command = [sys.executable, "-m", "tests.support.programs.threaded_reports"]
    arrived = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=120).splitlines()[-1])
    assert sorted(arrived) == list(range(8))


def test_compiling_in_a_later_step_is_no_hang(tmp_path):
    options = ("monarch.num_replicas=1", "monarch.procs_per_host=2", "training.steps=6", "metrics.log_freq=1")
    options += ("monarch.recovery.hang_timeout_seconds=4", "monarch.recovery.max_failures=1")
    with TrainingRun(tmp_path, *options, f"monarch.callbacks=[{late_compilation.__name__}.CompilesLate]") as run:
        assert run.finish() == 0, run.terminal()
    assert run.events(Step)[late_compilation.STEP - 1].seconds > late_compilation.SECONDS
