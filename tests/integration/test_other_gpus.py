"""A run continues with other numbers of replicas, ranks and workers, and from one step's folder."""

from __future__ import annotations

import json
import re
import shutil
from collections import Counter

import pytest
from torch.distributed.checkpoint import FileSystemReader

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


@pytest.mark.ci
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


def test_states_and_data_follow_the_ranks_from_pipeline_to_tensor_parallelism(tmp_path):
    common = *options(tmp_path), "monarch.callbacks=[tests.support.in_trainers.rank_notes.RankNotes]"
    common += "torchtitan.config=llama3_deeper", "fault_tolerance.sync_steps=2", "training.local_batch_size=2"
    pipeline = "parallelism.pipeline_parallel_degree=2", "parallelism.pipeline_parallel_schedule=1F1B"

    def noted(step, name):
        return [json.loads((tmp_path / f"notes_{step}_0_{rank}").read_text())[name] for rank in range(4)]

    train(tmp_path, 1, 4, 2, *common, *pipeline)
    run = train(tmp_path, 1, 4, 4, *common, *pipeline)
    keys = FileSystemReader(run.folder / "replica_0/checkpoint/step-4").read_metadata().state_dict_metadata
    assert [key for key in keys if "callbacks.tensors" in key] == ["replica.callbacks.tensors.0"]
    run = train(tmp_path, 1, 4, 6, *common, "parallelism.tensor_parallel_degree=2")
    assert "2 pipeline stages), and now is among" in run.events(Resumed)[-1].notes[-1]

    for name in ("callback", "trainer", "plain"):
        assert noted(4, name) == [0, 1, 2, 3]
        assert noted(6, name) == [2] * 4, "the first rank of the last stage has reported"
    assert noted(6, "sharded") == [0, 1, 2, 3]
    assert noted(6, "text")[::2] == noted(6, "text")[1::2]
    texts = [*noted(2, "text")[:2], *noted(4, "text")[:2], *noted(6, "text")[::2]]
    samples = re.findall(r"[ab]\d{4}-\d", "".join(texts))
    assert len(set(samples)) == len(samples) == 24
