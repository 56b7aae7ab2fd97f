"""A few seeds of the random failures that ``make soak`` plays by the hundred."""

import re
import subprocess
import sys

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.integration


@pytest.mark.timeout(900)
@pytest.mark.ci(3)
def test_random_failures_break_no_promise():
    command = [sys.executable, "-m", "tests.simulators.soak", "--first", "4", "--count", "2", "--parallel", "2"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=880, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    assert int(re.search(r"2 schedules, (\d+) failures", done.stdout)[1]) >= 20, done.stdout
    assert "windows of slow replicas" in done.stdout
