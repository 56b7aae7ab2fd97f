"""A published model goes through a run and comes back. ``tests/titan4`` repeats these tests."""

import sys

import pytest
import torch
from safetensors.torch import load_file

from monarch_titan.config.loader import load
from monarch_titan.config.published import LR
from tests.integration.harness import TrainingRun
from tests.published import reference_logits, save_model, titan_logits, titan_model

pytestmark = pytest.mark.integration


def published_run(folder, name, *overrides):
    save_model(folder / "source", name)
    (folder / "text.txt").write_text("The quick brown fox jumps over the lazy dog. " * 500)
    train = (sys.executable, "-m", "monarch_titan", "train", "--model", "source", "--data", "text.txt")
    small = ("dump_folder=run", "training.seq_len=48", "training.local_batch_size=1")
    return TrainingRun(folder, command=(*train, *small, *overrides))


def test_report_loads_the_model_that_two_replicas_trained(tmp_path):
    options = ("monarch.num_replicas=2", "training.steps=10", "fault_tolerance.sync_steps=5")
    with published_run(tmp_path, "llama_tied", *options) as run:
        assert run.finish() == 0, run.terminal()
    exec("\n".join(run.terminal().splitlines()[-2:]), names := {})
    assert names["generate"]("The", max_new_tokens=2)[0]["generated_text"].startswith("The")
    exported, original = map(reference_logits, (names["generate"].model.name_or_path, tmp_path / "source"))
    trained = titan_model(load(run.folder / "config.toml"), run.folder / "replica_1/checkpoint/step-10")
    assert (titan_logits(trained) - exported).abs().max() < 1e-4
    assert 0.3 < torch.cosine_similarity(exported, original).mean() < 0.999, "trained from the published weights"


def test_sharded_experts_return_unchanged_without_a_learning_rate(tmp_path):
    with published_run(tmp_path, "gpt_oss", "monarch.procs_per_host=2", "training.steps=2", f"{LR}=0.0") as run:
        assert run.finish() == 0, run.terminal()
    (exported,) = run.folder.glob("replica_0/model/step-2/*.safetensors")
    torch.testing.assert_close(load_file(exported), load_file(tmp_path / "source/model.safetensors"), rtol=0, atol=0)
