"""Mixtures and data that ends, with real processes. Every sample is one document that names its source and number."""

from __future__ import annotations

import json
import sys

import pytest

from tests.support.runs.harness import TrainingRun
from tests.support.runs.warm import warmed

pytestmark = pytest.mark.integration


def jsonl(texts: list[str]) -> bytes:
    return "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()


def test_torchrun_trains_until_the_data_of_its_last_rank_ends(tmp_path):
    (tmp_path / "job.toml").write_text("checkpoint.enable = true\ntraining = { seq_len = 32, local_batch_size = 1 }\n")
    (tmp_path / "texts.jsonl").write_bytes(jsonl(["x" * 5, "y" * (3 * 32 + 5)]))
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--no-python"]
    command += warmed([sys.executable, "-m", "monarch_titan", "train", "job.toml", "dump_folder=run"])
    command += ["torchtitan.module=tests.support.runs.words", "torchtitan.config=llama3"]
    command += ["dataloader.dataset_path=texts.jsonl"]
    with TrainingRun(tmp_path, command=command) as run:
        assert run.finish() == 0, run.terminal()
    assert [path.name for path in run.folder.glob("checkpoint/**/step-*")] == ["step-4"]
    assert run.events() == []
