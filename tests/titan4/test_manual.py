"""The manual's example for TorchTitan 0.4 trains."""

import re

import pytest

from monarch_titan.control.events import Metrics, Step
from tests.support import ROOT
from tests.support.runs.harness import TrainingRun

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("warm_process")]


def test_own_trainer_and_loss(tmp_path):
    section = (ROOT / "docs/your_code.md").read_text(encoding="utf-8").partition("## On TorchTitan 0.4")[2]
    for file, language in (("my_job.py", "python"), ("my.toml", "toml")):
        (tmp_path / file).write_text(re.search(rf"```{language}\n(.*?)```", section, re.DOTALL)[1])
    options = (
        "training.steps=2",
        "training.local_batch_size=1",
        "loss.loss_fn.z=1.0",
        "model.local_compile_regions=[]",
    )
    with TrainingRun(tmp_path, *options, config=tmp_path / "my.toml") as run:
        assert run.finish() == 0, run.terminal()
    assert {(event.replica, *event.values) for event in run.events(Metrics)} == {(0, "hours"), (1, "hours")}
    assert run.events(Step)[0].loss > 50, "the square of the logarithm of 2,048 tokens is added"
