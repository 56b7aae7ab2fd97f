"""A run is started again with other options: they are applied, or the start names them."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from monarch_titan.control.events import Resumed
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

SHORT = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=5", "training.steps=10")


def test_suggested_command_continues_with_a_note_and_another_model_is_refused(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, *SHORT, "lr_scheduler.warmup_steps=2", "lr_scheduler.total_steps=10") as run:
        assert run.finish() == 0, run.terminal()
    (suggested,) = (line for line in run.terminal().splitlines() if line.startswith("monarch-titan train "))
    _, _, config, *options = shlex.split(suggested)
    assert options == ["training.steps=20", "lr_scheduler.total_steps=20"]
    with TrainingRun(tmp_path, *options, config=tmp_path / config) as run:
        assert run.finish() == 0, run.terminal()
        (note,) = run.events(Resumed)[0].notes
        assert note.startswith("the learning rate jumps from 0.12 to 0.62 of its maximum")
        assert "lr_scheduler.total_steps" in " ".join(run.terminal().split())

    before = sorted(tmp_path.glob("run/replica_*/*/step-*"))
    deeper = "checkpoint.load_step=10", "training.steps=20", "torchtitan.config=llama3_deeper"
    with TrainingRun(tmp_path, *SHORT, *deeper) as run:
        assert run.finish() == 2, run.terminal()
        assert "the model must be that of the checkpoint to resume" in run.terminal()
        assert "where layers.1." in run.terminal() and "use another dump_folder to start a new run" in run.terminal()
    assert sorted(tmp_path.glob("run/replica_*/*/step-*")) == before
