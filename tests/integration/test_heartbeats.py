"""Heartbeats between real Monarch processes."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support import ROOT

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
