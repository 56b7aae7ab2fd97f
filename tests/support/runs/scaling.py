"""``monarch-titan scale`` for a run of a test."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.support import ROOT
from tests.support.runs.harness import TrainingRun


def scale(run: TrainingRun, replicas: int) -> str:
    """Exit code and output of the command."""
    command = [sys.executable, "-m", "monarch_titan", "scale", str(run.folder), str(replicas)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60, env=environment)
    return f"{done.returncode}: {(done.stdout + done.stderr).strip()}"
