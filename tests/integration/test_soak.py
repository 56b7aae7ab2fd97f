"""A few seeds of the random failures that ``make soak`` plays by the hundred."""

import re
import subprocess
import sys

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.integration


def soak(first, limit):
    """Return the output of these seeds, which have to keep all promises."""
    command = [sys.executable, "-m", "tests.simulators.soak", f"--first={first}", limit, "--parallel=2"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=880, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    return done.stdout


@pytest.mark.timeout(900)
def test_random_failures_break_no_promise():
    output = soak(2400001, "--failures=20")  # how many of a schedule's faults strike depends on the machine's speed
    assert int(re.search(r"schedules, (\d+) failures", output)[1]) >= 20, output
    assert "windows of slow replicas" in output
