"""A run folder that commit 84bb2be wrote on TorchTitan 0.4 is reported and continues."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pytest

from monarch_titan.cli import main
from monarch_titan.control.events import Resumed, RunFinished, Step
from tests.support.runs.harness import TrainingRun


@pytest.mark.usefixtures("warm_process")
def test_released_run_is_reported_and_continues(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Two replicas of two ranks after eight steps and two outer steps, with the default recovery."""
    with tarfile.open(Path(__file__).with_name("released_run.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    folder = (tmp_path / "released").rename(tmp_path / "run")
    assert main(["report", str(folder)]) == 0
    assert "step 8 of 8, loss 5." in capsys.readouterr().out
    with TrainingRun(tmp_path, "training.steps=16", config=folder / "config.toml") as run:
        assert run.finish() == 0, run.terminal()
        assert [(event.step, event.replicas, event.ignored) for event in run.events(Resumed)] == [(8, [0, 1], [])]
        assert [event.step for event in run.events(Step) if event.replica == 0] == list(range(1, 17))
        assert run.committed() == {0: [1, 2, 3, 4], 1: [1, 2, 3, 4]}
        assert [event.status for event in run.events(RunFinished)] == ["succeeded", "succeeded"]
