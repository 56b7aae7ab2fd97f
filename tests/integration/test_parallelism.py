"""Parallelism inside a replica changes where the training happens, not what is learned.

Every case starts from the weights of its model's reference, one rank alone, and sees the same batches: one short
document over and over, which all data-parallel ranks read and deal out among them.
"""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.runs.ranks import Ranks
from tests.support.titan import by_release

pytestmark = pytest.mark.integration

TEXT = """A replica is one full copy of the weights and of the processes that train it. How it spreads the work over its
ranks is its own affair: each rank may hold a part of every layer, a few of the layers, a few of the experts or a part
of every sequence. What the replica learns in a step must not depend on it, or its peers would learn something else."""

SHORT = {
    "tp": "parallelism.tensor_parallel_degree",
    "pp": "parallelism.pipeline_parallel_degree",
    "cp": "parallelism.context_parallel_degree",
    "ep": "parallelism.expert_parallel_degree",
    "schedule": "parallelism.pipeline_parallel_schedule",
    "batch": "training.local_batch_size",
    "gather": "float8_comm.all_gather",
    "scatter": "float8_comm.reduce_scatter",
    "dispatch": "float8_comm.expert_dispatch",
}
DEBUG = (
    "fault_tolerance.sync_steps=1",
    "training.disable_cuda_graphs=true",
    "training.gc_freq=100",
    "debug.seed=0",
    "metrics.log_freq=1",
    "dataloader.dataset=local_text",
    "hf_assets_path=byte_tokenizer",
    "validator.enable=false",
    "comm.trace_buf_size=0",
    "checkpoint.enable=true",
    "checkpoint.last_save_model_only=true",
    "checkpoint.export_dtype=float32",
)

# Model -> its reference in ``small.py``, tokens a sequence, sequences a step, steps, relative tolerance: experts
# multiply in bfloat16, where the order of a sum is seen.
MODELS = {
    "llama3": ("plain_llama3", 256, 4, 3, 2e-5),
    "deepseek_v3": ("plain_deepseek_v3", 256, 2, 3, 1e-3),
    "gpt_oss": ("gpt_oss", 256, 2, 2, 2e-3),
}

# Model or another one with its weights, ranks, what divides them.
CASES = [
    ("llama3", 4, "tp=2 cp=2"),
    ("llama3 plain_llama3_varlen", 4, "tp=2 pp=2 schedule=Interleaved1F1B"),
    ("deepseek_v3", 4, "ep=2 pp=2 batch=1 schedule=Interleaved1F1B"),
    ("gpt_oss", 2, "ep=2 batch=1"),
]
# In FP8.
FLOAT8 = [("deepseek_v3", 2, "ep=2 batch=1 gather=true scatter=true dispatch=true")]


def spelled(words: str) -> list[str]:
    """Overrides as the command line takes them."""
    return [f"{SHORT.get(key, key)}={value}" for key, _, value in (word.partition("=") for word in words.split())]


class Trained:
    """Trains cases and keeps the references."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._counter = itertools.count()
        self._references: dict[str, Any] = {}
        self.ranks = Ranks()
        self._text = folder / "text.txt"
        self._text.write_text(TEXT)

    def case(self, model: str, base: str, ranks: int, words: str) -> Any:
        """Losses and gradient norms of the steps."""
        reference, length, batch, steps, _ = MODELS[model]
        common = [*DEBUG, f"dataloader.dataset_path={self._text}", f"training.seq_len={length}"]
        seed = self._folder / f"{model}_seed"
        if not seed.exists():
            self.ranks.train(seed, reference, 1, *common, "checkpoint.create_seed_checkpoint=true")
        return self.ranks.train(
            self._folder / f"{model}_{next(self._counter)}",
            base or reference,
            ranks,
            *common,
            "checkpoint.load_only=true",
            "checkpoint.initial_load_model_only=true",
            f"checkpoint.initial_load_path={seed / 'checkpoint' / 'step-0'}",
            f"training.local_batch_size={batch}",
            f"training.steps={steps}",
            *spelled(words),
        )

    def reference(self, model: str) -> Any:
        if model not in self._references:
            self._references[model] = self.case(model, "", 1, "")
        return self._references[model]


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Trained]:
    folder = tmp_path_factory.mktemp("ranks")
    trained = Trained(folder)
    yield trained
    trained.ranks.close()
    for seed in folder.glob("*_seed"):  # up to a gigabyte
        shutil.rmtree(seed)


@pytest.mark.parametrize(("model", "ranks", "words"), CASES, ids=lambda value: str(value).replace(" ", ","))
def test_parallelism_does_not_change_the_training(trained: Trained, model: str, ranks: int, words: str) -> None:
    model, _, base = model.partition(" ")
    expected = trained.reference(model)
    losses = [loss for loss, _ in expected]
    assert losses[-1] < losses[0]
    steps = trained.case(model, base, ranks, words)
    tolerance = MODELS[model][-1]
    assert [loss for loss, _ in steps] == pytest.approx(losses, rel=tolerance)
    # The norm is a sum over millions of float32, taken in other pieces.
    assert [norm for _, norm in steps] == pytest.approx([norm for _, norm in expected], rel=max(1e-3, 10 * tolerance))


@pytest.mark.parametrize(("model", "ranks", "words"), FLOAT8, ids=lambda value: str(value).replace(" ", ","))
def test_float8_changes_little_and_something(trained: Trained, model: str, ranks: int, words: str) -> None:
    expected, found = trained.reference(model), trained.case(model, "", ranks, words)
    for (loss, norm), (loss8, norm8) in zip(expected, found, strict=True):
        assert loss8 == pytest.approx(loss, rel=0.01)
        assert norm8 == pytest.approx(norm, rel=0.1)
    assert max(abs(a[1] / b[1] - 1) for a, b in zip(expected, found, strict=True)) > 3e-5  # a sum's order is 1e-6


# Replicas ------------------------------------------------------------------------------------------------------------


@pytest.mark.ci
def test_divergence_is_reported_with_its_step(trained: Trained) -> None:
    error = by_release("RuntimeError: Loss is not finite .*", "FloatingPointError: the loss is not finite")
    with pytest.raises(AssertionError, match=f"{error} at step 2"):
        trained.case("llama3", "", 1, "optimizer.param_groups.0.optimizer_kwargs.lr=1e38")
