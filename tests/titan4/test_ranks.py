"""One replica on TorchTitan 0.4: each kind of parallelism computes the same as a single rank."""

from __future__ import annotations

import functools

import numpy
import pytest

from tests.support.runs.ranks import Ranks

pytestmark = pytest.mark.integration

SHORT = ("training.steps=3", "debug.seed=0")
SIZES = {
    "llama3_deeper": ("training.seq_len=512", "training.local_batch_size=4"),
    "deepseek_v3": ("training.seq_len=32", "training.local_batch_size=1"),
}


@pytest.fixture(scope="module")
def ranks(warm_process):
    ranks = Ranks("tests.support.titan4.small")
    yield ranks
    ranks.close()


@pytest.fixture(scope="module")
def alone(ranks, tmp_path_factory):
    """Return the options that load fixed first weights, and the steps of one rank with them."""

    @functools.cache
    def train(base):
        folder = tmp_path_factory.mktemp(base)
        ranks.train(folder / "seed", base, 1, *SHORT, "create_seed_checkpoint=true")
        options = (*SHORT, *SIZES[base], f"checkpoint.initial_load_path={folder}/seed/checkpoint/step-0")
        return options, ranks.train(folder / "alone", base, 1, *options)

    return train


@pytest.mark.parametrize(
    ("base", "kinds", "tolerance"),
    [
        ("llama3_deeper", "tensor", 1e-4),
        ("llama3_deeper", "pipeline", 1e-4),
        ("llama3_deeper", "context", 1e-4),
        ("deepseek_v3", "tensor expert", 5e-3),  # experts round to bfloat16
    ],
)
def test_two_ranks_compute_the_same_as_one(ranks, alone, tmp_path, base, kinds, tolerance):
    options, expected = alone(base)
    degrees = [f"parallelism.{kind}_parallel_degree=2" for kind in kinds.split()]
    assert len(expected) == 3
    numpy.testing.assert_allclose(ranks.train(tmp_path / "run", base, 2, *options, *degrees), expected, rtol=tolerance)


def test_model_with_windows_and_sinks_learns(ranks, tmp_path):
    (first, _), _, (last, _) = ranks.train(tmp_path / "run", "gpt_oss", 1, *SHORT, "checkpoint.enable=false")
    assert last < first


@pytest.mark.ci(4)
def test_divergence_is_reported_with_its_step(ranks, tmp_path):
    with pytest.raises(AssertionError, match="FloatingPointError: the loss is not finite at step 2"):
        ranks.train(tmp_path / "run", "llama3_deeper", 1, *SHORT, "optim.optimizer.optimizers.0.lr=1e38")
