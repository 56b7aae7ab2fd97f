"""Run folders of earlier releases, with their checkpoints, configuration and events, are reported and continue."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pytest

from monarch_titan.cli import main
from monarch_titan.control.events import OuterStep, Resumed, RunFinished, Step
from tests.integration.harness import TrainingRun

pytestmark = pytest.mark.integration

RELEASED = ["released_run.tar.xz", "released_run_2.tar.xz", "released_run_3.tar.xz"]
"""Written by commits 3c8985f, f89a996 and 84bb2be. The second exchanges FP8 between replicas, with error feedback. The
third has two ranks per replica, copies in host memory and healing within a window."""


@pytest.mark.parametrize("name", RELEASED)
def test_released_run_is_reported_and_continues(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Two replicas, of which each has taken eight steps and two outer steps."""
    with tarfile.open(Path(__file__).with_name(name)) as archive:
        archive.extractall(tmp_path, filter="data")
    (tmp_path / "released").rename(tmp_path / "run")
    assert main(["report", str(tmp_path / "run")]) == 0
    assert "step 8 of 8, loss 5." in capsys.readouterr().out
    with TrainingRun(tmp_path, "training.steps=16", config=tmp_path / "run" / "config.toml") as run:
        assert run.finish() == 0, run.terminal()
        assert [event.step for event in run.events(Resumed)] == [8]
        assert [event.step for event in run.events(Step) if event.replica == 0] == list(range(1, 17))
        assert run.committed() == {0: [1, 2, 3, 4], 1: [1, 2, 3, 4]}
        assert len([event for event in run.events(OuterStep) if event.participants == 2]) == 8
        assert [event.status for event in run.events(RunFinished)] == ["succeeded", "succeeded"]
        written = (run.folder / "config.toml").read_text()
        assert "compare_replicas" in written and "check_replicas" not in written
        assert ("between_replicas = true" in written) == (name == RELEASED[1])
