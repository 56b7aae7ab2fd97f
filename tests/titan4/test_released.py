"""Run folders that commits 84bb2be and d2270ae wrote on TorchTitan 0.4 are reported and continue."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.cli import main
from monarch_titan.control.events import Resumed, RunFinished, Step
from tests.support import RELEASED_RUNS
from tests.support.runs.harness import TrainingRun
from tests.support.runs.released import assert_continues_with_its_losses, unpack


@pytest.mark.usefixtures("warm_process")
def test_released_run_is_reported_and_continues(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Two replicas of two ranks after eight steps and two outer steps, with the default recovery."""
    unpack(RELEASED_RUNS[4] / "released_run.tar.xz", tmp_path)
    folder = (tmp_path / "released").rename(tmp_path / "run")
    assert main(["report", str(folder)]) == 0
    assert "step 8 of 8, loss 5." in capsys.readouterr().out
    with TrainingRun(tmp_path, "training.steps=16", config=folder / "config.toml") as run:
        assert run.finish() == 0, run.terminal()
        assert [(event.step, event.replicas, event.ignored) for event in run.events(Resumed)] == [(8, [0, 1], [])]
        assert [event.step for event in run.events(Step) if event.replica == 0] == list(range(1, 17))
        assert run.committed() == {0: [1, 2, 3, 4], 1: [1, 2, 3, 4]}
        assert [event.status for event in run.events(RunFinished)] == ["succeeded", "succeeded"]


@pytest.mark.usefixtures("warm_process")
@pytest.mark.parametrize("name", ["between_replicas", "fsdp"])
@pytest.mark.ci(4, case="between")
def test_float8_job_of_d2270ae_is_reported_and_keeps_its_losses(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The jobs of ``tests/integration/test_released.py``, as that commit ran them on TorchTitan 0.4."""
    job = unpack(RELEASED_RUNS[4] / "released_float8_jobs.tar.xz", tmp_path) / name
    assert main(["report", str(job / "run")]) == 0
    assert "step 8 of 8, loss " in capsys.readouterr().out
    assert_continues_with_its_losses(job, 24)
