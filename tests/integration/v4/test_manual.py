"""The manual's examples for TorchTitan 0.4 are valid, and train."""

import json
import re
import shutil
import sys

import pytest
from torchtitan.components.data.text_datasets import DATASETS

from monarch_titan.cli.main import main
from monarch_titan.control.events import Metrics, Step
from tests.support import ROOT
from tests.support.runs.harness import TrainingRun

pytestmark = [pytest.mark.integration, pytest.mark.ci]


def write_examples(folder):
    shutil.copytree(ROOT / "docs/examples", folder, dirs_exist_ok=True)
    rows = ({"question": f"What is {number} and {number}?", "answer": f"{2 * number}."} for number in range(300))
    (folder / "questions.jsonl").write_text("\n".join(map(json.dumps, rows)))


def test_functions_are_valid(tmp_path, monkeypatch, capsys):
    write_examples(tmp_path)
    example = (tmp_path / "my_configs.py").read_text(encoding="utf-8")
    (tmp_path / "own.toml").write_text(re.search(r"``([^`]*)`` into own.toml", example)[1])
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts/page.txt").write_text(example)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(DATASETS, "questions", DATASETS["c4"])  # so that the example's entry is removed afterwards
    assert main(["validate", "my.toml"]) == 0
    assert main(["validate", "own.toml"]) == 0
    assert "cannot be trained" not in capsys.readouterr().out
    del sys.modules["my_job"], sys.modules["my_configs"]


def test_own_trainer_and_parts(tmp_path):
    write_examples(tmp_path)
    options = (
        "training.steps=2",
        "fault_tolerance.sync_steps=2",
        "training.local_batch_size=1",
        "loss.loss_fn.z=1.0",
        "optim.lr_scheduler.every=1",
        "model.local_compile_regions=[]",
    )
    with TrainingRun(tmp_path, *options, config=tmp_path / "my.toml") as run:
        assert run.finish() == 0, run.terminal()
    logged = {(event.replica, name) for event in run.events(Metrics) for name in event.values}
    assert logged == {(0, "hours"), (1, "hours")}
    first, second = (event.lr for event in run.events(Step) if event.replica == 0)
    assert second == pytest.approx(first / 2)
    assert run.events(Step)[0].loss > 50, "the square of the logarithm of 2,048 tokens is added"
