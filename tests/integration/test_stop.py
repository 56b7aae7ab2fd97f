"""However a run ends, nothing of it is left."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    LighthouseStarted,
    RunEnding,
    RunFinished,
    Step,
)
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

# Long enough to be in the middle of it.
LONG = "training.steps=1000"


def test_ctrl_c_of_a_terminal_stops_everything_without_a_traceback(tmp_path: Path) -> None:
    """It reaches the whole group, twice."""
    with TrainingRun(tmp_path, LONG, warm=False) as run:
        run.wait_for_step(0, 3)
        os.killpg(run.process.pid, signal.SIGINT)
        run.wait_for(RunEnding)
        os.killpg(run.process.pid, signal.SIGINT)
        assert run.finish(30) == 130
        assert run.left_over() == []
        assert run.terminal().strip().splitlines()[-1] == "monarch-titan: stopped by SIGINT"
        assert run.events(RunFinished)[-1].status == "interrupted"
        assert "Traceback" not in run.terminal()


def test_signal_while_replicas_are_starting(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, LONG) as run:
        run.wait_for(LighthouseStarted)
        os.kill(run.process.pid, signal.SIGTERM)
        assert run.finish(30) == 143
        assert run.left_over() == []
        assert not run.events(Step)


def test_processes_have_names_and_are_reached_from_here_only_and_go_with_their_controller(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, LONG) as run:
        run.wait_for_step(0, 3)
        assert len(run.processes()) > 6
        assert run.listens_at() == {"127.0.0.1"}
        names = {f"monarch-titan: replica {replica}{rank}" for replica in range(3) for rank in ("", " rank 0")}
        assert run.called() == {"monarch-titan: lighthouse", *names}
        os.kill(run.process.pid, signal.SIGKILL)
        assert run.finish(10) == -signal.SIGKILL
        assert run.left_over() == []
