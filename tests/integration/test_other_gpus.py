"""A run continues with other numbers of replicas, ranks and workers, and from one step's folder."""

from __future__ import annotations

import json
import re
import shutil
from collections import Counter

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.events import Resumed
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

UNITS = 3
"""Samples in a document, so that readers stop within documents."""


def options(folder):
    """Write two sources, in which each sample of 32 tokens has its own name."""
    for source in "ab":
        names = ([f"{source}{document:04}-{unit}" for unit in range(UNITS)] for document in range(400))
        texts = ("".join(name.center(32, ".") for name in document)[1:] for document in names)
        (folder / f"{source}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return (
        "data.sources=[{path:a.jsonl,weight:3},{path:b.jsonl,weight:1}]",
        'monarch.callbacks=["tests.support.in_trainers.committed_samples.CommittedSamples"]',
        "lr_scheduler.total_steps=100",
        "monarch.recovery.max_window_factor=0",
        "checkpoint.last_save_model_only=false",
    )


def train(folder, replicas, ranks, steps, *more):
    layout = f"monarch.num_replicas={replicas}", f"monarch.procs_per_host={ranks}", f"training.steps={steps}"
    with TrainingRun(folder, *layout, *more) as run:
        assert run.finish() == 0, run.terminal()
    return run


def assert_each_sample_once(folder, pieces):
    """No sample twice, and no gap but between the pieces that readers have begun. Returns the number of samples."""
    lines = [line for path in folder.glob("committed_*") for line in path.read_text().splitlines()]
    names = [re.search(r"([ab])(\d{4})-(\d)", line) for line in lines]
    samples = [(name[1], int(name[2]), int(name[3])) for name in names]
    assert [sample for sample, times in Counter(samples).items() if times > 1] == []
    for source in "ab":
        read = {UNITS * document + unit for name, document, unit in samples if name == source}
        starts = [each for each in read if each - 1 not in read]
        assert 0 in starts and len(starts) <= pieces and not any(each % UNITS for each in starts), (source, starts)
    return len(samples)


def test_step_folder_of_any_replica_is_enough_for_an_export_and_for_fewer_replicas(tmp_path):
    common = options(tmp_path)
    dump_folder = train(tmp_path, 2, 1, 10, *common).folder

    step = dump_folder / "replica_1/checkpoint/step-10"
    kept = step.rename(tmp_path / "kept")
    shutil.rmtree(dump_folder)
    shutil.copytree(kept, step)
    for name, source in (("of_step", step), ("of_run", dump_folder)):
        assert main(["export", str(source), "-o", str(tmp_path / name)]) == 0
        assert (tmp_path / name / "config.json").is_file()
    with TrainingRun(tmp_path, "monarch.num_replicas=1", "training.steps=20", config=step / "config.toml") as run:
        assert run.finish() == 0, run.terminal()
    assert run.events(Resumed)[0].notes == ["replica 0 loads the checkpoint of replica 1"]
    assert assert_each_sample_once(tmp_path, 2) == 30
