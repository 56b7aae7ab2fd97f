"""One pass over uneven data trains each word once, as the weights show."""

import json
import re

import pytest
import torch

from monarch_titan.control.events import ReplicaFailed, RunStarted, Step
from tests.support.runs import words
from tests.support.runs.harness import TrainingRun, load_checkpoint

TEXTS = [300, 3, 1, 40, 190, 7, 2, 11, 101]
ANSWERS = [11 if number % 12 == 0 else 1 + number % 3 * (number < 20) for number in range(300)]
"""On each layout, the first rank has the long ones."""


def last_weights(run):
    return load_checkpoint(run.folder / "replica_0" / "checkpoint" / f"step-{max(run.saved_steps(0))}")


@pytest.mark.ci(case="texts-2-2-diloco")
@pytest.mark.parametrize(
    ("data", "replicas", "ranks", "method", "workers"),
    [("texts", 2, 2, "diloco", 0), ("chats", 2, 2, "none", 2)],
)
def test_each_word_is_trained_once_through_a_resume_and_a_kill(tmp_path, data, replicas, ranks, method, workers):
    """A step has two batches of two samples. The run resumes at step 4, when some ranks have ended already."""
    words.write_tokenizer(tmp_path / "words")
    is_chat = data == "chats"
    expected = words.write_data(tmp_path / "data.jsonl", ANSWERS if is_chat else TEXTS, chats=is_chat)
    config = tmp_path / "job.toml"
    config.write_text("checkpoint.enable = true\nlr_scheduler = { warmup_steps = 0, total_steps = 9000 }\n")
    options = [*words.OPTIONS, "dataloader.dataset_path=data.jsonl", f"dataloader.num_workers={workers}"]
    options += [f"training.seq_len={16 if is_chat else 8}", "training.local_batch_size=2"]
    options += [f"training.global_batch_size={4 * ranks}", f"monarch.procs_per_host={ranks}"]
    options += [f"monarch.num_replicas={replicas}", "fault_tolerance.sync_steps=4"]
    options += [f"fault_tolerance.semi_sync_method={method}"]
    options += [f"monarch.callbacks=[{words.__name__}.Kill]", "monarch.callback_options.Kill.step=7"]
    for steps in (4, 900):
        with TrainingRun(tmp_path, *options, f"training.steps={steps}", config=config) as run:
            assert run.finish() == 0, run.terminal()
    assert len(run.events(ReplicaFailed)) == 1
    (embedding,) = (each for name, each in last_weights(run).items() if name == "tok_embeddings.weight")
    assert words.trained_words(embedding) == (expected, [])
    tokens = int(re.search(r"([\d,]+) tokens trained", run.terminal())[1].replace(",", ""))
    if is_chat:  # they count as whole samples, with their questions, their roles and the padding after them
        assert tokens % 16 == 0 and len(expected) + 4 * len(ANSWERS) <= tokens <= 16 * len(ANSWERS)
    else:
        assert tokens == len(expected)
    assert "All data is trained" in run.terminal()

    with TrainingRun(tmp_path, *options, "training.steps=900", config=config) as again:
        assert again.finish() == 0, again.terminal()
    assert "has already trained all its data" in again.terminal() and len(again.events(RunStarted)) == 2


def test_padding_moves_neither_the_loss_nor_the_experts(tmp_path):
    """Two samples fill a step of two ranks. Or one rank has both in a batch of three, and the other has none."""
    first, second = "The first sample has 31 letters", "and so has that which is second"
    results = []
    for name, texts, batch in (("full", [first, second], 1), ("padded", [first, "", second], 3)):
        (folder := tmp_path / name).mkdir()
        (folder / "data.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
        options = [f"torchtitan.module={words.__name__}", "torchtitan.config=deepseek_v3", "checkpoint.enable=true"]
        options += ["dataloader.dataset_path=data.jsonl", "training.seq_len=32", f"training.local_batch_size={batch}"]
        options += ["monarch.procs_per_host=2", "fault_tolerance.enable=false", "debug.seed=0", "metrics.log_freq=1"]
        (config := folder / "job.toml").write_text("training.disable_cuda_graphs = true\n")
        with TrainingRun(folder, *options, "parallelism.expert_parallel_degree=2", config=config) as run:
            assert run.finish() == 0, run.terminal()
        (step,) = run.events(Step)
        biases = [each for name, each in last_weights(run).items() if name.endswith("expert_bias_E")]
        results.append((step, torch.cat(biases)))
    (full, full_biases), (padded, padded_biases) = results
    assert padded.tokens == full.tokens == 64
    assert (padded.loss, padded.grad_norm) == pytest.approx((full.loss, full.grad_norm), rel=1e-3)
    assert full_biases.any() and torch.equal(padded_biases, full_biases)
