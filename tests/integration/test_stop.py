"""However a run ends, nothing of it is left."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from monarch_titan import Callback
from monarch_titan.control.events import (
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


def squeue_with_limit(folder: Path) -> dict[str, str]:
    """Return the environment of a SLURM job whose time is nearly up once the file ``limit`` exists."""
    script = folder / "squeue"
    wait = f"until [ -e {folder}/limit ]; do sleep 0.2; done"
    script.write_text(f"#!/bin/sh\n{wait}\nmkdir {folder}/asked && echo 0:01 || echo 0:00\n")
    script.chmod(0o755)
    return {"PATH": f"{folder}:{os.environ['PATH']}", "SLURM_JOB_ID": "7"}


class SaveStep3(Callback):
    """Requests a checkpoint as the order ``SaveNow`` does."""

    def on_step(self) -> None:
        if self.trainer.step == 2:
            self.trainer.context.save_now = True


def test_run_without_fault_tolerance_saves_before_the_time_limit_of_its_job(tmp_path: Path) -> None:
    options = ("monarch.num_replicas=1", "fault_tolerance.enable=false", "dataloader.batch_seconds=0.2")
    options += ("monarch.callbacks=['tests.integration.test_stop.SaveStep3']",)
    with TrainingRun(tmp_path, "training.steps=100000", *options, environment=squeue_with_limit(tmp_path)) as run:
        run.wait_for_step(0, 5)
        (tmp_path / "limit").touch()
        assert run.finish(180) == 143, run.terminal()
    assert run.terminal().splitlines()[-1] == "monarch-titan: stopped by the job's time limit"
    saved = {seal.parent.name for seal in run.folder.glob("replica_0/checkpoint/*/seal-0.json")}
    assert {"step-3", f"step-{run.events(Step)[-1].step}"} <= saved and "step-4" not in saved
