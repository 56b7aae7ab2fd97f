"""However a run ends, its replicas end together, and the same command goes on where they did."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import transformers

from monarch_titan.control.events import OuterStep, Validation
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration


def test_data_that_ends_does_so_on_all_ranks_at_once(tmp_path: Path) -> None:
    """The second rank has three times as much of it, also for validation. The loader has its own ``__iter__``."""
    data = tmp_path / "data.jsonl"
    data.write_text("".join(json.dumps({"text": "text " * words}) + "\n" for words in (80, 240)))
    options = ("monarch.num_replicas=1", "monarch.procs_per_host=2", "dataloader.infinite=false", "validator.freq=5")
    validation = ("validator.enable=true", "validator.steps=-1", "validator.dataloader.dataset=local_text")
    paths = (f"dataloader.dataset_path={data}", f"validator.dataloader.dataset_path={data}")
    with TrainingRun(
        tmp_path, *options, *validation, *paths, "training.steps=60", "checkpoint.last_save_in_hf=true"
    ) as run:
        assert run.finish() == 0, run.terminal()
        assert [event.step for event in run.events(Validation)] == [1, *range(5, 38, 5)]
        assert run.events(OuterStep)[-1].step == 38, "1,201 tokens for one rank, 32 a step"
        assert "some of it was left" not in run.terminal()
    model = transformers.AutoModelForCausalLM.from_pretrained(run.folder / "replica_0" / "model" / "step-38")
    tokens = torch.tensor([ByteTokenizer().encode("text " * 60)])
    assert model(tokens, labels=tokens).loss < run.events(Validation)[-1].loss + 0.1
